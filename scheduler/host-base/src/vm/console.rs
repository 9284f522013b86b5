//! Finds in a guest's console why the guest has ended. `instance.rs` asks after a death.

use tidepool_guest::LAST_WORDS;
use tidepool_guest::messages::tame_line;

/// Returns nothing for a guest that was killed, since that one has no time to print.
pub(super) fn explain_end(console: &str) -> Option<String> {
    let find = |mark: &str| {
        let (_, rest) = console.rsplit_once(mark)?;
        Some(tame_line(rest.lines().next().unwrap_or_default()))
    };
    // The agent comes first: it ends the guest by a reboot or a panic.
    find(LAST_WORDS)
        .or_else(|| find("Kernel panic - not syncing: ").map(|why| format!("kernel panic: {why}")))
        .or_else(|| find("reboot: Power down").map(|_| "its kernel powered it off".into()))
        .or_else(|| {
            let reboot = find("reboot: Restarting system").or_else(|| find("sysrq: Resetting"));
            reboot.map(|_| "its kernel asked for a reboot".into())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_tells_why_a_guest_ended() {
        for (console, why) in [
            ("", None),
            ("[ 3.1] Out of memory: Killed process 97 (tail)\n", None),
            (
                "[ 9.0] Kernel panic - not syncing: bad \x1b[2J\n[ 9.1] Call Trace:\n",
                Some("kernel panic: bad ?[2J"),
            ),
            (
                "[ 9.0] reboot: Power down\n",
                Some("its kernel powered it off"),
            ),
            (
                "[ 9.0] sysrq: Resetting\n",
                Some("its kernel asked for a reboot"),
            ),
            (
                "tidepool-guest: a program powered it off\n[ 9.0] sysrq: Resetting\n",
                Some("a program powered it off"),
            ),
        ] {
            assert_eq!(explain_end(console).as_deref(), why);
        }
    }
}
