//! The state directory, the domain key, and the host's limits on disk, memory and processes.

pub(crate) mod affiliation;
pub(crate) mod boot;
pub(crate) mod comebacks;
pub(crate) mod disk_probe;
pub mod domain_key;
pub(crate) mod freed_memory;
pub(crate) mod hangs;
mod image_volume;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod lease_memory;
pub(crate) mod lent_paths;
pub mod limits;
mod machine_memory;
pub mod pod;
pub(crate) mod programs;
pub(crate) mod refused_work;
pub(crate) mod room;
pub(crate) mod settings;
pub mod state_dir;
pub mod synced_file;
pub(crate) mod waiting_line;
