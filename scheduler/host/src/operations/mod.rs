//! The operations on sandboxes of this host, one file each. The API and the cluster call them.

mod annotations;
mod background;
pub(crate) mod commands;
pub(crate) mod deaths;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod fork;
pub(crate) mod history;
pub(crate) mod lifecycle;
pub(crate) mod lineage;
pub(crate) mod merge;
pub(crate) mod recovery;
pub(crate) mod repeated;
pub(crate) mod restore;
