//! Everything a node keeps on disk: the database, chunk bodies in segment files, and small files.

pub(crate) mod agreed_features;
pub mod bodies;
pub(crate) mod body_guard;
pub mod db;
pub(crate) mod files;
mod old_libstdcxx;
pub(crate) mod revocations;
pub(crate) mod sandbox_changes;
pub(crate) mod sandbox_counts;
pub mod segments;
pub(crate) mod shard_map;
