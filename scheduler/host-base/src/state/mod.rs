//! The state directory, the domain key, and the host's limits on disk, memory and processes.

pub mod affiliation;
pub mod boot;
pub mod comebacks;
pub mod disk_probe;
pub mod domain_key;
pub mod freed_memory;
pub mod hangs;
mod image_volume;
pub mod layout;
pub mod lease;
pub(crate) mod lease_memory;
pub mod lent_paths;
pub mod limits;
mod machine_memory;
pub mod pod;
pub(crate) mod programs;
pub(crate) mod refused_work;
pub mod room;
pub mod settings;
pub mod state_dir;
pub mod synced_file;
pub mod waiting_line;
