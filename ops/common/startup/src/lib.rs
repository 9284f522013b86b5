//! The start of `tidepool`, `tidepool-host` and `tidepool-store`, as far as they share it.
//!
//! Its modules:
//! - [`address`]: `HOST:PORT` in options
//! - [`config_file`]: options from a TOML file
//! - [`lifetime`]: the lifetime of certificates in options
//! - [`manuals`]: man pages and shell completions, for the packages
//! - [`seconds`]: other times in options
//! - [`service_manager`]: messages to systemd

pub mod address;
pub mod config_file;
pub mod lifetime;
pub mod manuals;
pub mod seconds;
#[cfg(target_os = "linux")]
pub mod service_manager;
