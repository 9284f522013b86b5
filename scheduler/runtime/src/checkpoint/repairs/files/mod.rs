//! Repairs of open files, their names, locks and watches, of terminals and of mounts.

pub(crate) mod cgroup_mounts;
pub(crate) mod databases;
pub(crate) mod dev_tty;
pub(crate) mod file_metadata;
pub(crate) mod inotify_paths;
pub(crate) mod link_remaps;
pub(crate) mod listings;
pub(crate) mod names_aside;
pub(crate) mod open_files;
pub(crate) mod proc_files;
pub(crate) mod record_locks;
pub(crate) mod removed_dirs;
pub(crate) mod removed_files;
pub(crate) mod shared_volumes;
pub(crate) mod size_files;
pub(crate) mod terminals;
pub(crate) mod volume_files;
