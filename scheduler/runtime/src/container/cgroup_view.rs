//! The sandbox's own cgroup at `/sys/fs/cgroup`, where language runtimes look for their limits: see
//! `docs/design/47-visible-limits.md`. `Containers` prepares it for `oci_config`.

use crate::resources::cgroup::Cgroups;
use crate::root::stage::Stage;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

pub(crate) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The shown controllers of version 1, each with one of its files. A JVM needs the first four.
const V1_CONTROLLERS: [(&str, &str); 5] = [
    ("cpu", "cpu.shares"),
    ("cpuacct", "cpuacct.usage"),
    ("cpuset", "cpuset.cpus"),
    ("memory", "memory.limit_in_bytes"),
    ("pids", "pids.max"),
];

/// A directory of the host, and its place in the sandbox.
pub(crate) struct CgroupMount {
    pub(crate) source: PathBuf,
    pub(crate) point: PathBuf,
}

/// Returns the mounts that show an existing cgroup. That at [`CGROUP_ROOT`] is the first.
pub(crate) fn prepare_mounts(
    cgroups: &Cgroups,
    cgroup: &str,
    stage: Stage<'_>,
) -> io::Result<Vec<CgroupMount>> {
    let (v2_dir, points) = (cgroups.v2_dir(cgroup), stage.cgroups());
    let mut mounts = Vec::new();
    for source in cgroups.find_dirs(cgroup) {
        let found = (V1_CONTROLLERS.iter()).filter(|(_, file)| source.join(file).exists());
        let names = Vec::from_iter(found.map(|(name, _)| *name));
        if !names.is_empty() && source.join("tasks").exists() {
            make_mount_point(&points, &names)?;
            let point = Path::new(CGROUP_ROOT).join(names[0]);
            mounts.push(CgroupMount { source, point });
        }
    }
    let top = if mounts.is_empty() {
        v2_dir
    } else {
        Some(points)
    };
    if let Some(source) = top {
        let point = CGROUP_ROOT.into();
        mounts.insert(0, CgroupMount { source, point });
    }
    // The daemon's umask must not hide them: CRIU mounts them as root inside.
    for CgroupMount { source, .. } in &mounts {
        for dir in source.ancestors().take(2).filter(|dir| *dir != stage.0) {
            fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        }
    }
    Ok(mounts)
}

/// Makes a directory for the first controller of a hierarchy, and links for its other names.
fn make_mount_point(points: &Path, controllers: &[&str]) -> io::Result<()> {
    fs::create_dir_all(points.join(controllers[0]))?;
    if controllers.len() > 1 {
        symlink(controllers[0], points.join(controllers.join(",")))?;
    }
    let mut others = controllers[1..].iter();
    others.try_for_each(|name| symlink(controllers[0], points.join(name)))
}
