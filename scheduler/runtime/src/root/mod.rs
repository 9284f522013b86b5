//! The root file system of a sandbox: its mounts, its ids and the files that the host writes there.
//! The host does this work for a container, and the guest's agent does it in a microVM.

pub(crate) mod boot_id;
pub(crate) mod bound_dirs;
pub(crate) mod device_number;
pub(crate) mod first_files;
pub(crate) mod identity;
pub(crate) mod new_files;
pub(crate) mod overlay;
pub(crate) mod stage;
pub(crate) mod user_namespace;
