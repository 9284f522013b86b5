//! Tells the boots of this machine apart, and its shutdown from a restart of the daemon.
//! `operations/reboot.rs` and `daemon/stop.rs` ask.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::state::lease;

/// Reads the id that the kernel chose for this boot.
pub fn read_boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Returns whether a file was last written before this boot.
pub fn is_older_than_boot(path: &Path) -> bool {
    let written = std::fs::metadata(path).and_then(|m| m.modified());
    written.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > lease::now()))
}

/// Asks systemd whether the machine shuts down. False without systemd.
pub fn is_machine_stopping() -> bool {
    let mut systemctl = Command::new("systemctl");
    systemctl.arg("is-system-running").stderr(Stdio::null());
    // Its exit status only says that the state is not `running`.
    let mut is_stopping = || systemctl.output().is_ok_and(|o| o.stdout == b"stopping\n");
    Path::new("/run/systemd/system").exists() && is_stopping()
}

/// Asks systemd whether it ends the daemon in order to start it again.
pub fn is_service_restarting() -> bool {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(unit) = cgroups
        .split(['/', '\n'])
        .rfind(|name| name.ends_with(".service"))
    else {
        return false;
    };
    let jobs = Command::new("systemctl")
        .args(["list-jobs", "--no-legend", unit])
        .output();
    jobs.is_ok_and(|jobs| {
        jobs.stdout
            .split(u8::is_ascii_whitespace)
            .any(|word| word == b"restart")
    })
}
