//! Stands in for `sandbox` where the host does not know the registers.

use super::saved::{SavedCall, StoppedCalls};
use super::shared::report_cut_call;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::error::Result;
use crate::resources::cgroup::Cgroups;

pub(crate) fn thaw_sandbox(cgroups: &Cgroups, cgroup: &str) -> Result<()> {
    cgroups.set_frozen(cgroup, false)
}

pub(crate) fn continue_calls(
    cgroup: &str,
    _: &StoppedThreads,
    _: &[i32],
    _: Option<&[SavedCall]>,
) -> StoppedCalls {
    report_cut_call(cgroup, "any blocked call: the host is no x86-64".into());
    StoppedCalls::default()
}
