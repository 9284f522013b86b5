//! Builds images without a container engine. The daemon calls [`build_image`], and the command line
//! [`pack_context`].
//!
//! A command is a turn in a sandbox, whose checkpoint becomes the next image. All other steps edit
//! trees in the store. `docs/design/72-builds.md` has the reasons.
//!
//! All code blocks: a build has a thread of its own. Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `build` | one request, from its base to its recorded image |
//! | `dockerfile` | the text of a Dockerfile, and the meaning of its instructions |
//! | `stage`, `copy` | the steps, and their keys in the cache |
//! | `runner` | the sandbox in which commands run |
//! | `store` | the interface to the daemon's images |
//! | `trees` | reading and editing stored trees |
//! | `context`, `words`, `error` | `.dockerignore`; quotes and variables; errors |

mod build;
mod context;
mod copy;
mod dockerfile;
mod error;
mod runner;
mod stage;
mod store;
mod trees;
mod words;

pub use build::build_image;
pub use context::pack_context;
pub use error::BuildError;
pub use runner::remove_abandoned_sandboxes;
pub use store::{Base, BuildStore, Checkpoint, Layer, MakeTree, Origin};
pub use trees::Trees;
