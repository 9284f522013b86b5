//! The grants that an operator has taken back from a team. Starts of its sandboxes and requests to
//! models ask [`Withdrawn`].
//!
//! A grant that is merely absent stops no sandbox: an operator may have made that one for the team.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tidepool_egress::names_private_address;
use tidepool_proto::addresses::Reach;
use tidepool_proto::api::teams::TeamSettings;
use tidepool_runtime::{HostMount, Network, SandboxSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Withdrawn {
    mounts: BTreeSet<String>,
    pub(crate) private_networks: bool,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) model_at: BTreeSet<String>,
}

/// The parts of a sandbox that may need a grant.
#[derive(Clone, Copy)]
pub struct Wishes<'a> {
    pub spec: &'a SandboxSpec,
    pub model_at: &'a [String],
    /// The model servers of this host, which every team may reach.
    pub open_servers: &'a [String],
}

/// Returns the addresses that a host dials for a team, apart from its model servers.
pub(crate) fn find_reach(team: &TeamSettings) -> Reach {
    if team.private_networks {
        Reach::Private
    } else {
        Reach::Public
    }
}

/// A grant covers no directory below it: a sandbox could replace that with a symbolic link.
pub fn covers_mount(grant: &str, source: &Path, read_only: bool) -> bool {
    let (path, is_for_reading) = split_grant(grant);
    path == source && (read_only || !is_for_reading)
}

fn split_grant(grant: &str) -> (&Path, bool) {
    let for_reading = grant.strip_suffix(":ro");
    (
        Path::new(for_reading.unwrap_or(grant)),
        for_reading.is_some(),
    )
}

/// The source of a sandbox's mount has its symbolic links resolved, and a grant has not.
fn covers_resolved_mount(grant: &str, mount: &HostMount) -> bool {
    let (path, _) = split_grant(grant);
    let is_same = path == mount.source || path.canonicalize().is_ok_and(|to| to == mount.source);
    is_same && covers_mount(grant, path, mount.read_only)
}

impl Withdrawn {
    pub fn note_change(&mut self, old: &TeamSettings, new: &TeamSettings) {
        self.mounts.extend(old.mounts.iter().cloned());
        self.mounts.retain(|grant| !new.mounts.contains(grant));
        self.model_at.extend(old.model_at.iter().cloned());
        self.model_at.retain(|grant| !new.model_at.contains(grant));
        self.private_networks =
            (self.private_networks || old.private_networks) && !new.private_networks;
    }

    /// Returns the option of a grant that a sandbox needs, and that its team has lost.
    pub fn find_needed(&self, wishes: Wishes<'_>, team: &TeamSettings) -> Option<String> {
        let spec = wishes.spec;
        if self.private_networks && spec.network == Network::PrivateNat {
            return Some("--private-networks".into());
        }
        // A server with a name may be public. Each connection to it is judged by its address.
        let is_lost = |server: &&String| {
            let was_granted = self.private_networks || self.model_at.contains(*server);
            let is_granted = team.private_networks
                || team.model_at.contains(server)
                || wishes.open_servers.contains(server);
            was_granted && !is_granted && names_private_address(server)
        };
        if let Some(server) = wishes.model_at.iter().find(is_lost) {
            return Some(format!("--model-at {server}"));
        }
        spec.mounts.iter().find_map(|mount| {
            let covers = |grant: &&String| covers_resolved_mount(grant, mount);
            let lost = self.mounts.iter().find(covers)?;
            let is_still_granted = team.mounts.iter().any(|grant| covers(&grant));
            (!is_still_granted).then(|| format!("--mount {lost}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_model_server_is_refused_after_each_grant_that_opened_it() {
        let is_refused = |server: &str, private_networks, open_servers: &[String]| {
            let model_at = &[server.to_owned()];
            let old = TeamSettings {
                private_networks,
                model_at: Vec::from_iter(model_at.iter().filter(|_| !private_networks).cloned()),
                ..TeamSettings::default()
            };
            let (mut withdrawn, new) = (Withdrawn::default(), TeamSettings::default());
            withdrawn.note_change(&old, &new);
            let wishes = Wishes {
                spec: &SandboxSpec::default(),
                model_at,
                open_servers,
            };
            assert_eq!(withdrawn.find_needed(wishes, &old), None);
            withdrawn.find_needed(wishes, &new).is_some()
        };
        assert!(is_refused("10.0.0.1:80", false, &[]) && is_refused("10.0.0.1:80", true, &[]));
        assert!(!is_refused("10.0.0.1:80", false, &["10.0.0.1:80".into()]));
        assert!(!is_refused("192.0.2.1:80", false, &[]));
    }

    #[test]
    fn mount_is_refused_only_while_its_grant_is_taken_back() {
        let needs = |read_only, grants: &[&str]| {
            let mount = HostMount {
                source: "/data".into(),
                target: "/mnt".into(),
                read_only,
            };
            let spec = SandboxSpec {
                mounts: vec![mount],
                ..SandboxSpec::default()
            };
            let (mut withdrawn, mut team) = (Withdrawn::default(), TeamSettings::default());
            for grant in grants {
                let old = team.clone();
                team.mounts = vec![grant.to_string()];
                withdrawn.note_change(&old, &team);
            }
            let wishes = Wishes {
                spec: &spec,
                model_at: &[],
                open_servers: &[],
            };
            withdrawn.find_needed(wishes, &team)
        };
        assert_eq!(
            needs(false, &["/data", "/data:ro"]).unwrap(),
            "--mount /data"
        );
        assert!(needs(true, &["/data", "/other", "/third"]).is_some());
        assert_eq!(needs(true, &["/data", "/data:ro"]), None);
        assert_eq!(needs(false, &["/data", "/other", "/data"]), None);
        assert_eq!(needs(false, &["/other", "/third"]), None);
    }
}
