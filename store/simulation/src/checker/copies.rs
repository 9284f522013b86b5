//! At most one copy of a sandbox runs, and in the end exactly one.
//!
//! The hosts of `client::fleet` report their copies here, through the checker.

use std::collections::BTreeMap;

use tidepool_proto::{HostId, HostRun, SandboxId};

/// The copies that run, and until when: a host freezes its copies before its lease ends.
#[derive(Default)]
pub(crate) struct RunningCopies {
    until_us: BTreeMap<(SandboxId, HostId), u64>,
    /// The end of each run's last lease, without the margin of its host.
    leases_us: BTreeMap<HostRun, u64>,
}

impl RunningCopies {
    /// Starts a copy. Fails if another one still runs.
    pub(super) fn start(
        &mut self,
        sandbox: SandboxId,
        host: HostId,
        now_us: u64,
        until_us: u64,
    ) -> Result<(), String> {
        let other = self
            .until_us
            .iter()
            .find(|((id, other), until)| *id == sandbox && *other != host && **until > now_us);
        if let Some(((_, other), until)) = other {
            return Err(format!(
                "host {host} starts sandbox {sandbox}, which runs on host {other} for \
                 another {} ms",
                (until - now_us) / 1000
            ));
        }
        self.until_us.insert((sandbox, host), until_us);
        Ok(())
    }

    pub(crate) fn note_lease(&mut self, run: HostRun, until_us: u64) {
        self.leases_us.insert(run, until_us);
    }

    pub(super) fn check_lease_ended(&self, run: HostRun, now_us: u64) -> Result<(), String> {
        match self.leases_us.get(&run) {
            Some(until) if *until > now_us => Err(format!(
                "a host is declared lost {} ms before its lease ends",
                (until - now_us) / 1000
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn is_running(&self, sandbox: SandboxId, now_us: u64) -> bool {
        let mut copies = self.until_us.iter();
        copies.any(|((id, _), until)| *id == sandbox && *until > now_us)
    }

    /// Lets all copies of a host run on, after it renewed its lease.
    pub(crate) fn renew(&mut self, host: HostId, until_us: u64) {
        let copies = self.until_us.iter_mut().filter(|((_, at), _)| *at == host);
        copies.for_each(|(_, until)| *until = until_us);
    }

    pub(crate) fn stop(&mut self, sandbox: SandboxId, host: HostId) {
        self.until_us.remove(&(sandbox, host));
    }

    pub(crate) fn stop_all(&mut self, host: HostId) {
        self.until_us.retain(|(_, at), _| *at != host);
    }
}
