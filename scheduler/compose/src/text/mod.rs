//! The small languages of a Compose project. None of them knows the keys of Compose.

pub(crate) mod command;
pub(crate) mod env_file;
pub(crate) mod paths;
mod scalars;
pub(crate) mod template;
pub(crate) mod units;
pub(crate) mod yaml;
