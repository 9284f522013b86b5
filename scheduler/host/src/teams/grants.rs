//! The grants that an operator has taken back from a team. Starts of its sandboxes and requests to
//! models ask [`Withdrawn`].
//!
//! A grant that is merely absent stops no sandbox: an operator may have made that one for the team.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tidepool_proto::api::teams::TeamSettings;
use tidepool_runtime::{HostMount, Network, SandboxSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Withdrawn {
    mounts: BTreeSet<String>,
    pub(crate) private_networks: bool,
}

/// A grant covers no directory below it: a sandbox could replace that with a symbolic link.
pub(crate) fn covers_mount(grant: &str, source: &Path, read_only: bool) -> bool {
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
    pub(crate) fn note_change(&mut self, old: &TeamSettings, new: &TeamSettings) {
        self.mounts.extend(old.mounts.iter().cloned());
        self.mounts.retain(|grant| !new.mounts.contains(grant));
        self.private_networks =
            (self.private_networks || old.private_networks) && !new.private_networks;
    }

    /// Returns the option of a grant that a sandbox needs, and that its team has lost.
    pub(crate) fn find_needed(&self, spec: &SandboxSpec, team: &TeamSettings) -> Option<String> {
        if self.private_networks && spec.network == Network::PrivateNat {
            return Some("--private-networks".into());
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
            withdrawn.find_needed(&spec, &team)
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
