//! Sandboxes as containers: [`containers::Containers`] runs them with runc and CRIU.
//!
//! `containers`, `builds`, `spares`, `dumps`, `restores`, `groups` and `interrupted` have its
//! methods. The other files prepare the OCI configuration and run the OCI runtime.

pub(crate) mod builds;
pub(crate) mod call_watch;
pub(crate) mod cgroup_view;
pub(crate) mod containers;
pub(crate) mod descriptor_limit;
mod device_rules;
pub(crate) mod dumps;
mod groups;
mod interrupted;
mod oci_config;
mod restore_limits;
pub(crate) mod restores;
pub(crate) mod runc;
mod seccomp;
pub(crate) mod spares;
