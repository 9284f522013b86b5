//! Makes up for what CRIU cannot do alone: see `docs/design/48-repairs.md`.
//!
//! A new repair is one module of `files`, `processes` or `sockets`. `survey` finds its state at a
//! dump, `list` stores it, and `apply` carries it out at a restore.

pub(crate) mod apply;
pub(crate) mod files;
pub(crate) mod list;
pub(crate) mod processes;
pub(crate) mod sockets;
pub(crate) mod survey;
