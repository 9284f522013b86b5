//! CRIU itself: its workers, their requests and their logs.

pub(crate) mod direct_restore;
pub(crate) mod external_mounts;
pub(crate) mod freezer;
pub(crate) mod log;
pub(crate) mod rpc;
pub(crate) mod target;
pub(crate) mod tmpfs_archives;
pub(crate) mod tmpfs_lists;
pub(crate) mod waiting_workers;
