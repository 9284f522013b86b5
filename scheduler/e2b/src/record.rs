//! The E2B state of a sandbox or a snapshot. The store keeps it as the sandbox's annotation.
//! `sandbox.rs` reads and updates it.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
pub(crate) use tidepool_basics::clock::now_ms;
use tidepool_proto::api::volumes::VolumeMount;
use tidepool_proto::ids::valid_label;
use tidepool_proto::labels::{Labels, MAX_LABELS, check_labels};

use crate::error::{Error, Result};
use crate::network::Network;

/// The time after which any gateway finishes a pause or a kill that another one began.
const CHANGE_MS: u64 = 30_000;
/// The most tokens that a record notes.
pub(crate) const MAX_TOKEN_IDS: usize = 16;
/// E2B's default time-out, and the shortest one after an automatic resume.
const DEFAULT_TIMEOUT_S: u32 = 300;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    #[default]
    Running,
    Pausing,
    Paused,
    /// It is being removed.
    Killed,
    /// A fork that never runs.
    Snapshot,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(rename = "e2b_phase")]
    pub(crate) phase: Phase,
    /// The template that the sandbox was created from. For a snapshot: the id of its sandbox.
    pub(crate) template: String,
    /// Only a snapshot may have one.
    pub(crate) name: Option<String>,
    pub(crate) metadata: BTreeMap<String, String>,
    /// The variables of every command.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) has_internet: bool,
    #[serde(default, skip_serializing_if = "Network::is_plain")]
    pub(crate) network: Network,
    pub(crate) started_ms: u64,
    /// For `Running`: the time-out. For `Pausing` and `Killed`: when any gateway may try again.
    /// The other phases never expire.
    pub(crate) end_ms: u64,
    /// The time-out pauses the sandbox instead of killing it.
    pub(crate) auto_pause: bool,
    /// A request for the paused sandbox resumes it.
    pub(crate) auto_resume: bool,
    /// The time-out of its creation, which an automatic resume sets again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timeout_s: Option<u32>,
    /// The pause at its time-out keeps only the files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) auto_pause_drops_memory: bool,
    /// For `Pausing` and `Paused`: this pause keeps only the files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) drops_memory: bool,
    /// The default user of commands and files, instead of `user`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// The default directory of commands, instead of the user's home.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) workdir: Option<String>,
    /// Lets a host without the API key check the access token. Without it, any token passes there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token_digest: Option<String>,
    /// The ids of the last tokens that have made it or connected to it. They may have signed URLs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) token_ids: Vec<String>,
    /// For a snapshot that has replaced one of its name: the id of that one, which clients go on
    /// using.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) inherited_id: Option<String>,
    /// The keys typed into terminals since their last checkpoint, by the key of the command.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) typed: BTreeMap<String, TypedKeys>,
    /// As the client has named them: a name that ends with `:ro` asks for a reader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volume_mounts: Vec<VolumeMount>,
}

/// A part of a terminal's input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TypedKeys {
    /// The position of the first byte in the whole input.
    pub(crate) offset: u64,
    #[serde(with = "hex::serde")]
    pub(crate) bytes: Vec<u8>,
}

impl Record {
    /// Returns `None` if the annotation is no E2B record.
    pub(crate) fn decode(annotation: &str) -> Option<Self> {
        serde_json::from_str(annotation).ok()
    }

    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a record has only text keys")
    }

    /// Returns the state that clients see, or nothing if they see no sandbox.
    pub(crate) fn state(&self) -> Option<&'static str> {
        match self.phase {
            Phase::Running => Some("running"),
            Phase::Pausing | Phase::Paused => Some("paused"),
            Phase::Killed | Phase::Snapshot => None,
        }
    }

    /// Lists the texts that name the snapshot `id`. Any other record has none.
    pub(crate) fn list_snapshot_names<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a str> {
        let name = self.name.as_deref().map(strip_default_tag);
        let names = [Some(id), self.inherited_id.as_deref(), name].into_iter();
        names.flatten().filter(|_| self.phase == Phase::Snapshot)
    }

    /// Lists the variables that each command of the sandbox `id` gets.
    pub(crate) fn list_variables(&self, id: &str) -> BTreeMap<String, String> {
        let of_e2b = [
            ("E2B_SANDBOX", "true"),
            ("E2B_SANDBOX_ID", id),
            ("E2B_TEMPLATE_ID", &self.template),
        ];
        let of_e2b = of_e2b.map(|(name, value)| (name.to_owned(), value.to_owned()));
        of_e2b.into_iter().chain(self.env.clone()).collect()
    }

    /// Lists its volumes for the host.
    pub(crate) fn list_volumes(&self) -> Result<Vec<VolumeMount>> {
        let convert = |mount: &VolumeMount| {
            let of_reader = mount.name.strip_suffix(":ro");
            Ok(VolumeMount {
                name: check_volume_name(of_reader.unwrap_or(&mount.name))?.to_owned(),
                path: mount.path.clone(),
                read_only: mount.read_only || of_reader.is_some(),
            })
        };
        self.volume_mounts.iter().map(convert).collect()
    }

    /// Returns the time-out that an automatic resume sets, or `None` if only a client may resume.
    pub(crate) fn find_auto_resume_timeout(&self) -> Option<u32> {
        let timeout_s = self.timeout_s.unwrap_or(0).max(DEFAULT_TIMEOUT_S);
        (self.auto_resume && !self.drops_memory).then_some(timeout_s)
    }

    /// Sets the phase to `Running` until `end_ms`. A running sandbox keeps a later time-out.
    pub(crate) fn run_until(&mut self, end_ms: u64) {
        if self.phase != Phase::Running || self.end_ms < end_ms {
            (self.phase, self.end_ms) = (Phase::Running, end_ms);
        }
        self.drops_memory = false;
    }

    pub(crate) fn begin_change(&mut self, phase: Phase, now_ms: u64) {
        (self.phase, self.end_ms) = (phase, now_ms + CHANGE_MS);
    }

    /// Returns the change that has to begin, or to begin again.
    pub(crate) fn find_due_change(&self, now_ms: u64) -> Option<Phase> {
        match self.phase {
            _ if now_ms < self.end_ms => None,
            Phase::Running if self.auto_pause => Some(Phase::Pausing),
            Phase::Running => Some(Phase::Killed),
            Phase::Pausing | Phase::Killed => Some(self.phase),
            Phase::Paused | Phase::Snapshot => None,
        }
    }
}

/// Removes a tag that means the same as no tag.
pub(crate) fn strip_default_tag(name: &str) -> &str {
    let stripped = [":default", ":latest"].map(|tag| name.strip_suffix(tag));
    stripped.into_iter().flatten().next().unwrap_or(name)
}

/// Also refuses the full name of a team's volume, which the host would give to the API key.
pub(crate) fn check_volume_name(name: &str) -> Result<&str> {
    if valid_label(name, usize::MAX) {
        return Ok(name);
    }
    Err(Error::invalid(format!(
        "\"{name:.100}\" cannot name a volume: use letters, digits and . _ -, beginning with a \
         letter or digit"
    )))
}

pub(crate) fn digest_token(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_string()
}

/// Returns the end of a time-out that begins now. E2B's default is five minutes.
pub(crate) fn compute_end_ms(timeout_s: Option<u32>) -> u64 {
    now_ms() + u64::from(timeout_s.unwrap_or(DEFAULT_TIMEOUT_S)) * 1000
}

pub(crate) fn format_time(ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Returns the entries of a sandbox's metadata that are valid as labels. Another annotation than
/// that of the gateway has none.
pub fn read_metadata_labels(annotation: &str) -> Labels {
    let metadata = Record::decode(annotation).map(|record| record.metadata);
    let is_valid = |entry: &(String, String)| check_labels(&[entry.clone()].into()).is_ok();
    let entries = metadata.into_iter().flatten().filter(is_valid);
    entries.take(MAX_LABELS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores hold records in this form.
    const STORED: &str = r#"{"e2b_phase":"running","template":"base","metadata":{},"env":{},
        "has_internet":true,"started_ms":0,"end_ms":100,"auto_pause":true,"auto_resume":false}"#;

    #[test]
    fn pause_that_its_gateway_left_unfinished_is_due_again() {
        let mut record = Record::decode(STORED).unwrap();
        assert_eq!(record.find_due_change(99), None);
        assert_eq!(record.find_due_change(100), Some(Phase::Pausing));
        record.begin_change(Phase::Pausing, 100);
        assert_eq!(record.find_due_change(101), None);
        assert_eq!(
            record.find_due_change(100 + CHANGE_MS),
            Some(Phase::Pausing)
        );
        record.phase = Phase::Paused;
        assert_eq!(record.find_due_change(u64::MAX), None);
    }

    #[test]
    fn connecting_never_shortens_the_life_of_a_running_sandbox() {
        let mut record = Record::decode(STORED).unwrap();
        record.run_until(50);
        assert_eq!(record.end_ms, 100);
        record.phase = Phase::Paused;
        record.run_until(50);
        assert_eq!((record.phase, record.end_ms), (Phase::Running, 50));
    }
}
