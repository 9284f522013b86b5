//! The cgroup of the processes that outlive their daemon. The end of a pod or a container kills all
//! that stay in its own cgroup, but not the sandboxes that they serve.

use crate::error::Result;
use crate::resources::cgroup::Cgroups;

/// All daemons of a machine share it, and it stays.
const CGROUP: &str = "tidepool-helpers";

/// Moves this process out of its daemon's cgroup. That can take some tens of milliseconds.
pub fn join_helper_cgroup() -> Result<()> {
    let cgroups = Cgroups::find()?;
    cgroups.create(CGROUP)?;
    cgroups.add_process(CGROUP, std::process::id() as i32)
}
