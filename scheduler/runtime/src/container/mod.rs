//! The container of a sandbox: its root file system, cgroup, OCI configuration and the OCI runtime.

pub(crate) mod boot_id;
pub(crate) mod call_watch;
pub(crate) mod cgroup;
pub(crate) mod cgroup_move;
pub(crate) mod cgroup_view;
pub(crate) mod descriptor_limit;
pub(crate) mod device_number;
pub(crate) mod device_rules;
pub(crate) mod first_files;
pub(crate) mod identity;
pub(crate) mod new_files;
pub(crate) mod oci_config;
pub(crate) mod overlay;
pub(crate) mod runc;
mod seccomp;
pub(crate) mod stage;
pub(crate) mod user_namespace;
