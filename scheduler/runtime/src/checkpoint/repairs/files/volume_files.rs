//! Refuses the open files on a group's mounted volumes that no restore could bring back, for
//! `survey`. The repairs of lost names know only a container's own root.

use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use rustix::fs::{StatVfsMountFlags, fstat, fstatfs, fstatvfs};
use std::io;

/// CRIU makes a file without a name again in its directory, which a read-only mount prevents. It
/// needs a temporary name for a file that still has another one.
pub(crate) fn refuse_lost_names(sandbox: &FrozenSandbox) -> io::Result<()> {
    for descriptor in &sandbox.deleted {
        let file = sandbox.duplicate(*descriptor)?;
        if fstatfs(&file)?.f_type != libc::EXT4_SUPER_MAGIC {
            continue;
        }
        let is_read_only = fstatvfs(&file)?.f_flag.contains(StatVfsMountFlags::RDONLY);
        let (path, is_there) = sandbox.locate(&file)?;
        if !is_there && (is_read_only || fstat(&file)?.st_nlink > 0) {
            return Err(io::Error::other(format!(
                "{} holds {} of a volume, which has lost that name; close it",
                sandbox.describe_process(descriptor.pid),
                path.display()
            )));
        }
    }
    Ok(())
}
