//! CRIU's image files: their format, their edits, and the mount that shows them to a restore.

pub(crate) mod cgroup_sets;
pub(crate) mod edits;
pub(crate) mod format;
pub(crate) mod mapped;
pub(crate) mod size;
