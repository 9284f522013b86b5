//! Builds images without a container engine. The daemon calls [`build_image`].
//!
//! An [`Executor`] runs a command, whose changed files join the tree. All other steps edit trees in
//! the store. `docs/design/72-builds.md` has the reasons.
//!
//! All code blocks: a build has a thread of its own. Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `build` | one request, from its base to its recorded image |
//! | `dockerfile` | the steps for a Dockerfile's instructions |
//! | `run`, `mounts`, `output`; `copy`, `archive` | the two large steps |
//! | `stage` | the parts that all steps share, such as the cache |
//! | `store`, `executor` | the interfaces to the daemon's images and containers |
//! | `selection`, `mode` | choosing files in a stored tree; `--chmod` |
//! | `trees`, `error` | reading and editing stored trees; errors |

mod archive;
mod build;
mod copy;
mod dockerfile;
mod error;
mod executor;
mod mode;
mod mounts;
mod output;
mod run;
mod selection;
mod stage;
mod store;
mod trees;

pub use build::build_image;
pub use error::BuildError;
pub use executor::{Command, Download, Executor, Mount, MountSource, ONLY_ENTRY, Outcome, Stream};
pub use store::{Base, BuildStore, Checkpoint, Layer, MakeTree, Origin};
pub use trees::Trees;
