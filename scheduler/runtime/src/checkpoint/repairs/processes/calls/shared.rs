//! The state that all thaws of a daemon share, those of its lease guard too.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use tidepool_inspector::WaitReader;

/// Limit of the texts that wait for one sandbox.
const MAX_REPORTS: usize = 8;

pub(super) static WAITS: OnceLock<Arc<WaitReader>> = OnceLock::new();
/// The calls that could not go on, by the cgroup of their sandbox.
static CUT_CALLS: Mutex<BTreeMap<String, BTreeSet<String>>> = Mutex::new(BTreeMap::new());

/// Lets timed waits go on for exactly the rest of their time. Otherwise their first interruption
/// starts their time anew.
pub fn use_wait_reader(reader: Arc<WaitReader>) {
    WAITS.get_or_init(|| reader);
}

pub(super) fn report_cut_call(cgroup: &str, text: String) {
    tracing::warn!(cgroup, call = %text, "cannot continue an interrupted system call");
    let mut all = CUT_CALLS.lock();
    let reports = all.entry(cgroup.to_owned()).or_default();
    if reports.len() < MAX_REPORTS {
        reports.insert(text);
    }
}

/// Takes the reports of a sandbox. `cgroup` is called only if any sandbox has some.
pub(crate) fn take_cut_calls(cgroup: impl FnOnce() -> Option<String>) -> BTreeSet<String> {
    if CUT_CALLS.lock().is_empty() {
        return BTreeSet::new();
    }
    let reports = cgroup().and_then(|cgroup| CUT_CALLS.lock().remove(&cgroup));
    reports.unwrap_or_default()
}
