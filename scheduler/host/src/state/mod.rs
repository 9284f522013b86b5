//! The state directory, the domain key, and the host's limits on disk, memory and processes.

pub(crate) mod affiliation;
pub(crate) mod boot;
pub(crate) mod comebacks;
pub(crate) mod detached_mount;
pub(crate) mod disk_probe;
pub mod domain_key;
pub mod dumps;
mod empty_disks;
pub mod free_space;
pub(crate) mod freed_memory;
mod fuse;
pub(crate) mod image_dirs;
pub mod image_hook;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod lease_memory;
pub mod limits;
pub(crate) mod loop_device;
pub(crate) mod pages;
mod programs;
pub mod sandbox_disk;
pub(crate) mod spare_disks;
pub(crate) mod sparse_copy;
pub(crate) mod staged_disks;
pub mod state_dir;
pub mod synced_file;
pub mod trash;
