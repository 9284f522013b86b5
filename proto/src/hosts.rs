//! Hosts, their leases, and which sandbox each of them runs. The store and the host daemon share
//! these types.
//!
//! `proto/wire/hosts.proto` defines the messages. They are operations of the requests and responses
//! in [`crate::wire`].

use std::net::SocketAddr;
use std::time::Duration;

use crate::HostId;
use crate::cpu::list_cpu_misfits;
use crate::manifest::Compat;
use crate::needs::{NO_SANDBOXES, OWN_ID, OWN_SIZE};

pub use crate::messages::{
    AssignSandbox, Assignment, AssignmentInfo, AssignmentNews, AssignmentRequest, ChangeHost, Host,
    HostProfile, Hosts, HostsRequest, Lease, LeaveSandbox, RegisterHost, RenewLease,
    WatchAssignments,
};

/// The length of a lease, from the moment in which the host asked for it.
pub const LEASE: Duration = Duration::from_secs(3);
/// So many first bytes of a run are the same in all runs of one boot and one state directory.
pub const MACHINE_BYTES: usize = 8;
/// The longest name of a host, in bytes.
pub const MAX_HOST_NAME: usize = 63;
/// The longest reason of a change, in bytes.
pub const MAX_REASON: usize = 1024;
/// The most bytes of a host's CPU features.
pub const MAX_CPU_FLAGS: usize = 4096;

/// The state of a host in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HostState {
    /// The host runs sandboxes and takes more.
    Active,
    /// The host's sandboxes move to others.
    Draining,
    /// The host's lease expired. Its sandboxes stand still and may run elsewhere.
    Lost,
    /// The host left for good.
    Removed,
}

impl HostState {
    const ALL: [Self; 4] = [Self::Active, Self::Draining, Self::Lost, Self::Removed];

    /// Returns the state's number in messages and records.
    pub fn code(self) -> u32 {
        match self {
            Self::Active => 1,
            Self::Draining => 2,
            Self::Lost => 3,
            Self::Removed => 4,
        }
    }

    /// Returns the state of a number.
    pub fn of(code: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.code() == code)
    }

    /// Returns the state's name for people.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Lost => "lost",
            Self::Removed => "removed",
        }
    }

    /// Returns whether a host in this state may have a lease, and so may run sandboxes.
    pub fn has_lease(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }
}

impl From<&Compat> for HostProfile {
    fn from(compat: &Compat) -> Self {
        Self {
            arch: compat.arch.clone(),
            kernel: compat.kernel.clone(),
            criu: compat.criu.clone(),
            cpu_flags: compat.cpu_flags.clone(),
            ..Self::default()
        }
    }
}

impl HostProfile {
    /// Lists why processes that ran on this host cannot be restored on `other`. Empty if they can.
    pub fn list_misfits(&self, other: &Self) -> Vec<String> {
        let mut misfits = Vec::new();
        if self.arch != other.arch {
            misfits.push(format!("{} instead of {}", other.arch, self.arch));
        }
        // A newer kernel or CRIU can restore the dumps of an older version.
        for (what, needed, found) in [
            ("kernel", &self.kernel, &other.kernel),
            ("CRIU", &self.criu, &other.criu),
        ] {
            if read_version(found) < read_version(needed) {
                misfits.push(format!("{what} {found:?} is older than {needed:?}"));
            }
        }
        if self.cpu_flags != other.cpu_flags {
            misfits.extend(list_cpu_misfits(&self.cpu_flags, &other.cpu_flags));
        }
        misfits
    }
}

impl Host {
    /// Lists its features. A record that a release before 0.4 stored has none.
    pub fn features(&self) -> &[String] {
        self.profile
            .as_ref()
            .map_or(&[], |profile| &profile.features)
    }

    /// Returns whether it has announced that its daemon will be away for a while.
    pub fn is_restarting(&self) -> bool {
        self.restart_s > 0
    }

    /// Returns whether it would start a new sandbox now.
    pub fn takes_sandboxes(&self) -> bool {
        self.state == HostState::Active.code()
            && !self.is_restarting()
            && !self.is_only_for_requests()
    }

    /// Returns whether it has the setting `no-sandboxes`.
    pub fn is_only_for_requests(&self) -> bool {
        self.has_feature(NO_SANDBOXES)
    }

    /// Returns whether this registration comes from another machine than `holder`, the stored
    /// record with its id, while that has a lease. `docs/design/113-clones.md` has the reasons.
    pub fn is_rival_of(&self, holder: &Self) -> bool {
        let read_ip = |host: &Self| host.addr.parse().ok().map(|addr: SocketAddr| addr.ip());
        // The run in a record that a release before 0.7 stored names no machine.
        let is_upgrade = !holder.has_feature(OWN_ID)
            && (holder.is_restarting() || read_ip(holder) == read_ip(self));
        let is_same_machine = self.run.get(..MACHINE_BYTES) == holder.run.get(..MACHINE_BYTES)
            || self.addr == holder.addr;
        let has_lease = HostState::of(holder.state).is_some_and(HostState::has_lease);
        has_lease && !is_same_machine && !is_upgrade
    }

    fn has_feature(&self, name: &str) -> bool {
        self.features().iter().any(|feature| feature == name)
    }

    /// Returns whether this host has all features that a sandbox needs.
    pub fn meets(&self, needs: &[String]) -> bool {
        needs.iter().all(|need| self.features().contains(need))
    }

    /// Returns whether it has a feature that hosts before 0.8 lack.
    pub fn has_feature_of_0_8(&self) -> bool {
        self.has_feature(OWN_SIZE)
    }
}

impl Assignment {
    /// Returns whether a host may run the sandbox. `origin` is the host that ran it last, if it is
    /// still known. Whether its processes fit, the host itself reads from the checkpoint.
    pub fn fits(&self, host: &Host, origin: Option<&Host>) -> bool {
        let arch = |host: &Host| host.profile.as_ref().map(|profile| profile.arch.clone());
        let needed = origin.and_then(arch);
        host.domain == self.domain
            && host.meets(&self.needs)
            && (needed.is_none() || needed == arch(host))
    }

    /// Lists the hosts that failed to restore the sandbox, the most recent last.
    pub fn refusals(&self) -> impl Iterator<Item = &[u8]> {
        self.refused_by.chunks(HostId::LEN)
    }
}

/// Reads the first two numbers of a version. Other text gives `None`, which sorts as the oldest.
fn read_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse().ok();
    Some((next()?, next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_need_a_kernel_as_new_and_all_features_of_their_cpu() {
        let profile = |kernel: &str, cpu_flags: &str| HostProfile {
            kernel: kernel.into(),
            cpu_flags: cpu_flags.into(),
            ..HostProfile::default()
        };
        let old = profile("6.9.12-cloud", "avx sse");
        let same = [profile("6.9.1", "avx avx2 sse"), profile("6.18", "avx sse")];
        assert!(same.iter().all(|other| old.list_misfits(other).is_empty()));
        assert_eq!(old.list_misfits(&profile("6.1.0", "sse")).len(), 2);
        assert_eq!(old.list_misfits(&profile("", "avx sse")).len(), 1);
    }

    #[test]
    fn only_another_machine_is_a_rival_and_only_during_a_lease() {
        let build = |machine: u8, run: u8, addr: &str, features: &[&str]| Host {
            run: [[machine; 8], [run; 8]].concat().into(),
            addr: addr.into(),
            state: HostState::Active.code(),
            profile: Some(HostProfile {
                features: features.iter().map(ToString::to_string).collect(),
                ..HostProfile::default()
            }),
            ..Host::default()
        };
        let mut holder = build(1, 1, "10.0.0.1:1", &[OWN_ID]);
        let clone = build(2, 2, "10.0.0.2:1", &[OWN_ID]);
        assert!(clone.is_rival_of(&holder));
        let restarted = build(1, 2, "10.0.0.2:1", &[OWN_ID]);
        let rebooted = build(2, 2, "10.0.0.1:1", &[OWN_ID]);
        let mut older = build(3, 3, "10.0.0.1:2", &[]);
        for host in [&restarted, &rebooted] {
            assert!(!host.is_rival_of(&holder));
        }
        assert!(clone.is_rival_of(&older) && !rebooted.is_rival_of(&older));
        (older.restart_s, holder.state) = (60, HostState::Lost.code());
        assert!(!clone.is_rival_of(&older) && !clone.is_rival_of(&holder));
    }

    #[test]
    fn state_is_read_back_from_its_number() {
        for state in HostState::ALL {
            assert_eq!(HostState::of(state.code()), Some(state));
        }
        assert_eq!(HostState::of(0), None);
    }
}
