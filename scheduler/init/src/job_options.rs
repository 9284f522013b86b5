//! The options of a job that travel as variables, since older inits ignore those. `spawn` reads
//! them, and passes them on only to init's own tools.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use tidepool_init::{
    AS_SERVICE, END_WITH_STREAMS, LIMITS_VARIABLE, TMPFS_PREFIX, WITH_OWN_SIZE, WITHOUT_LOGIN,
};

/// Tells the supervisor of a service, which stays root, the user of the program.
pub(crate) const USER_PREFIX: &str = "TIDEPOOL_JOB_USER=";

pub(crate) fn is_option(variable: &[u8]) -> bool {
    let is_exactly = |option: &str| variable == option.as_bytes();
    let begins_with = |prefix: &str| variable.starts_with(prefix.as_bytes());
    [AS_SERVICE, END_WITH_STREAMS, WITH_OWN_SIZE, WITHOUT_LOGIN]
        .into_iter()
        .any(is_exactly)
        || [TMPFS_PREFIX, USER_PREFIX].into_iter().any(begins_with)
        || read_limits(variable).is_some()
}

pub(crate) fn is_service(variables: &[Vec<u8>]) -> bool {
    variables.iter().any(|own| own == AS_SERVICE.as_bytes())
}

pub(crate) fn list_tmpfs(variables: &[Vec<u8>]) -> Vec<PathBuf> {
    let paths = (variables.iter()).filter_map(|own| own.strip_prefix(TMPFS_PREFIX.as_bytes()));
    paths.map(|path| OsStr::from_bytes(path).into()).collect()
}

pub(crate) fn find_user(variables: &[Vec<u8>]) -> Option<libc::uid_t> {
    let mut users = (variables.iter()).filter_map(|own| own.strip_prefix(USER_PREFIX.as_bytes()));
    str::from_utf8(users.next_back()?).ok()?.parse().ok()
}

/// Returns the value of [`LIMITS_VARIABLE`], if this is that variable.
pub(crate) fn read_limits(variable: &[u8]) -> Option<&str> {
    let rest = variable.strip_prefix(LIMITS_VARIABLE.as_bytes())?;
    str::from_utf8(rest.strip_prefix(b"=")?).ok()
}
