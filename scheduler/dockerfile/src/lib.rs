//! Reads Dockerfiles and packs their contexts, for the builder and for the command line. This crate
//! needs nothing of Linux. The builder's tests cover it.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `context` | choosing and packing the files of the client's directory; the only IO |
//! | `plan`, `arguments`, `mount_flag` | the stages, images, arguments and mounts of a build |
//! | `syntax`, `health_check`, `flags`, `lines` | the text of a Dockerfile |
//! | `words`, `substitution`, `patterns` | quotes, variables and wildcards |
//! | `limits`, `error` | limits and errors |

pub mod arguments;
mod context;
mod error;
mod flags;
mod health_check;
pub mod limits;
pub mod lines;
pub mod mount_flag;
pub mod patterns;
pub mod plan;
mod substitution;
pub mod syntax;
pub mod words;

pub use context::pack_context;
pub use error::DockerfileError;
