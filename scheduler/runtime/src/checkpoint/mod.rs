//! Process images: dump the processes of a sandbox, and restore a sandbox from them.
//!
//! The OCI runtime runs CRIU, because it knows the container's mounts and cgroups. The modules
//! beside `dump` and `restore` make up for what CRIU cannot do alone.

mod cgroup_sets;
mod criu;
mod criu_freezer;
mod criu_log;
mod databases;
mod dev_tty;
mod dump;
mod image_size;
mod inotify_paths;
mod link_remaps;
mod mapped_images;
mod memory_scan;
mod names_aside;
mod ptrace;
mod record_locks;
mod restore;
mod vfork;

pub(crate) use criu::{CriuTarget, write_criu_config};
pub(crate) use dump::dump_processes;
pub(crate) use image_size::estimate_images;
pub(crate) use names_aside::move_names_back;
pub(crate) use restore::restore_processes;
pub(crate) use vfork::freeze_for_dump;
