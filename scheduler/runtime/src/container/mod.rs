//! Sandboxes as containers: [`containers::Containers`] runs them with runc and CRIU.
//!
//! `containers`, `builds`, `spares`, `dumps`, `restores`, `input_pipe` and `interrupted` have its
//! methods. `groups` has the work on several containers. The other files prepare the OCI
//! configuration and run the OCI runtime.

pub(crate) mod builds;
mod call_filters;
pub(crate) mod call_watch;
pub(crate) mod cgroup_view;
pub(crate) mod containers;
pub(crate) mod descriptor_limit;
mod device_rules;
pub(crate) mod dumps;
pub(crate) mod groups;
pub(crate) mod input_pipe;
mod interrupted;
mod oci_config;
mod restore_limits;
pub(crate) mod restores;
pub(crate) mod runc;
mod seccomp;
pub(crate) mod spares;
