//! The probe sets and shortcuts that tests expect of the running kernel. `docs/kernels.md` has the
//! rules.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::TestHost;

/// The variable with which a run of the tests imitates an older kernel.
pub(crate) const WITHOUT_SHORTCUT: &str = "TIDEPOOL_WITHOUT_SHORTCUT";

/// Returns whether the running kernel has this version or a later one.
pub fn is_linux_at_least(major: u32, minor: u32) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("a release");
    let mut parts = release.split('.').map_while(|part| part.parse().ok());
    (parts.next(), parts.next()) >= (Some(major), Some(minor))
}

/// Returns the name of the probe set that a host must choose by itself.
pub fn best_probe_set() -> &'static str {
    if is_linux_at_least(6, 13) {
        "ctime"
    } else if allows_ext4_probes() {
        "ext4"
    } else {
        "trampoline"
    }
}

/// Returns `wanted`, or the best probe set if the kernel is too old for `wanted`.
pub fn limit_probe_set(wanted: &str) -> &str {
    match wanted {
        "ctime" => best_probe_set(),
        "ext4" if !allows_ext4_probes() => best_probe_set(),
        _ => wanted,
    }
}

/// The directory is missing while ext4 is a module that is not loaded.
fn allows_ext4_probes() -> bool {
    is_linux_at_least(6, 2) && Path::new("/sys/fs/ext4").exists()
}

static KEEPS_ALL_SHORTCUTS: AtomicBool = AtomicBool::new(false);

/// Gives the daemons of this test's process all shortcuts of the kernel, in every run. Call it
/// first in a test of a shortcut that an older kernel lacks.
pub fn keep_all_shortcuts() {
    KEEPS_ALL_SHORTCUTS.store(true, Ordering::Relaxed);
}

/// Lists the shortcuts that no daemon of this run has, as on an older kernel.
pub(crate) fn list_absent_shortcuts() -> Vec<String> {
    if KEEPS_ALL_SHORTCUTS.load(Ordering::Relaxed) {
        return Vec::new();
    }
    let names = std::env::var(WITHOUT_SHORTCUT).unwrap_or_default();
    names.split_terminator(',').map(String::from).collect()
}

/// Returns whether a host uses a shortcut. From the kernel version `since` on, it must, unless
/// this run lacks that shortcut.
#[track_caller]
pub fn check_shortcut(host: &TestHost, name: &str, since: (u32, u32)) -> bool {
    let shown = host.cli(["host", "show"]).json();
    let mut shortcuts = shown["shortcuts"].as_array().into_iter().flatten();
    let shortcut = shortcuts.find(|shortcut| shortcut["name"] == name);
    let shortcut = shortcut.unwrap_or_else(|| panic!("no shortcut {name} in {shown}"));
    let is_on = shortcut["on"] == true;
    let is_absent = list_absent_shortcuts().iter().any(|absent| absent == name);
    let is_due = is_linux_at_least(since.0, since.1) && !is_absent;
    assert!(is_on || !is_due, "{shortcut}");
    is_on
}
