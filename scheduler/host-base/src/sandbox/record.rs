//! Records of a sandbox: one in the store, so that any host can restore it, and one in its
//! directory on this host, so that a restarted daemon knows what it runs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidepool_egress::Authority;
use tidepool_proto::api::egress::EgressPolicy;
use tidepool_proto::api::volumes::{AttachedVolume, VolumeAccess};
use tidepool_proto::api::{Lifetime, MainCommand, ResultDurability};
use tidepool_proto::labels::Labels;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::needs::is_of_later_release;
use tidepool_proto::{CheckpointId, DomainId, Epoch, SandboxId, TreeId, TurnNo};
use tidepool_runtime::{SandboxName, SandboxSpec};
use tidepool_scheduler_core::incident_book::SavedBook;
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, HostError, Result};
use crate::sandbox::origin::Origin;
use crate::sandbox::unknown_fields::UnknownFields;
use crate::state::synced_file::write_synced;
use crate::store::records::describe_damage;
use crate::store::transfer::Store;
use crate::store::unsealed::TurnsDigest;

const MAX_ANNOTATION_BYTES: usize = 128 << 10;

/// The reason why a sandbox sees the size of its host, whatever the default is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostSizeCause {
    /// Its creation, or that of an ancestor, has asked for that.
    Request,
    /// It is a fork of a sandbox without `own_size`.
    Parent,
}

/// A sandbox's record in the store, as sealed JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SandboxRecord {
    pub name: String,
    pub image_name: String,
    pub image: TreeId,
    pub domain: DomainId,
    pub spec: SandboxSpec,
    /// Ignore rules given at its creation.
    #[serde(default)]
    pub ignore: Vec<String>,
    /// The profile of its agent. With one, it has a model proxy.
    #[serde(default)]
    pub agent: Option<String>,
    /// URLs of model services, by their name.
    #[serde(default)]
    pub model_urls: BTreeMap<String, String>,
    /// The servers whose steps end its turns. They never change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub model_at: Vec<String>,
    /// Those servers are the default of its team or its host. A fork takes the present default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_default_models: bool,
    /// Neither it nor its forks take that default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_default_models: bool,
    /// Why it lacks `own_size`, unless nobody has asked for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_size_cause: Option<HostSizeCause>,
    /// An older checkpoint may be restored if no host can restore the newest.
    #[serde(default)]
    pub accept_older: bool,
    /// The newest files may be restored alone if no host can restore the processes.
    #[serde(default)]
    pub accept_files: bool,
    /// A turn fails if its processes cannot be dumped.
    #[serde(default)]
    pub require_processes: bool,
    #[serde(default, skip_serializing_if = "ResultDurability::is_default")]
    pub durability: ResultDurability,
    /// A turn that cannot have touched the background processes keeps their last dump.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_untouched_servers: bool,
    /// A client's text. `Sandbox::record` is never updated, so read the current one from the store.
    #[serde(default)]
    pub annotation: String,
    /// The request that made it, if that had a key.
    #[serde(default)]
    pub origin: Option<Origin>,
    /// The key of its init is derived from this nonce and the domain key.
    #[serde(with = "hex::serde")]
    pub init_nonce: [u8; 32],
    pub created_ms: u64,
    /// The states from which it and its ancestors were forked, its own first.
    #[serde(default)]
    pub lineage: Vec<ForkPoint>,
    /// The checkpoint of its parent that a fork began with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_from: Option<CheckpointId>,
    /// Vouches for the turns that a release before sealing wrote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsealed_turns: Option<TurnsDigest>,
    /// Set while it is paused. Like the annotation, it is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Pause>,
    /// The last note for a restore. It is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<UnsavedNote>,
    /// Set from its sleep until its next start or stop. It is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asleep_since_ms: Option<u64>,
    /// No user has asked for its last sleep. It is current only in the store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sleep_unasked: bool,
    /// The client that has taken it over last. It is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after_s: Option<u32>,
    /// It is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<Lifetime>,
    /// Its removal at the end of its lifetime has begun, and no renewal can stop that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_expired: bool,
    /// Its exit code is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_command: Option<MainCommand>,
    /// The labels of its creation. They never change, and select no retention rule.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Features that each of its hosts must have. They never change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// Set if its traffic is filtered. It is current only in the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<EgressRecord>,
    /// Its volumes and mounted images. They never change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<AttachedVolume>,
    #[serde(skip)]
    pub unknown: UnknownFields,
}

/// The rules of a filtered sandbox. No checkpoint has them, so no rollback changes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressRecord {
    #[serde(flatten, with = "super::stored_policy")]
    pub policy: EgressPolicy,
    pub authority: Authority,
    /// The secrets that it got after its creation, oldest first. Commands get their placeholders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later_secrets: Vec<String>,
    /// The sandbox or its parent has run without rules, so its init may lack their variables.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_late: bool,
}

/// An incident for a restore of `checkpoint`, unless a turn after `turn` has captured the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsavedNote {
    pub checkpoint: tidepool_proto::CheckpointId,
    pub turn: TurnNo,
    pub incident: tidepool_proto::api::Incident,
}

/// A user's pause of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub since_ms: u64,
    /// The newest turn when the store learned of the pause.
    pub turn: TurnNo,
}

impl SandboxRecord {
    /// Opens the record of a stored sandbox. None if it is of another domain, is not sealed, or
    /// needs a later release and has a form that only that one knows.
    pub fn open(store: &Store, stored: &StoredSandbox) -> Result<Option<Self>> {
        let what = format!("sandbox {}", stored.name);
        let json = store.open_record(&what, &stored.meta)?;
        json.map_or(Ok(None), |json| Self::decode(&what, json))
    }

    fn decode(what: &str, stored: Value) -> Result<Option<Self>> {
        let json = upgrade_json(stored);
        let needs = json["needs"].as_array().into_iter().flatten();
        let is_later = needs.filter_map(Value::as_str).any(is_of_later_release);
        let mut record = match Self::deserialize(&json) {
            Ok(record) => record,
            // An error would fail every list of sandboxes, and the daemon's start.
            Err(_) if is_later => return Ok(None),
            Err(e) => return Err(describe_damage(what, &e.to_string())),
        };
        record.unknown = UnknownFields::find(json, &record.to_json());
        Ok(Some(record))
    }

    /// Seals the record with its unknown fields.
    pub fn seal(&self, store: &Store) -> Vec<u8> {
        store.seal_record(&self.to_json())
    }

    fn to_json(&self) -> Value {
        let mut json = serde_json::to_value(self).expect("a record has only text keys");
        self.unknown.add_to(&mut json);
        json
    }

    pub fn add_need(&mut self, need: &str) {
        if !self.needs.iter().any(|own| own == need) {
            self.needs.push(need.into());
        }
    }

    /// Takes over the rules of another version of this record, with all that they need.
    pub fn take_rules_of(&mut self, filtered: &Self) {
        self.egress.clone_from(&filtered.egress);
        self.spec.env.clone_from(&filtered.spec.env);
        self.spec.filtered = true;
        filtered.needs.iter().for_each(|need| self.add_need(need));
    }

    pub fn iter_written_volumes(&self) -> impl Iterator<Item = &AttachedVolume> {
        (self.volumes.iter()).filter(|volume| volume.access == VolumeAccess::Write)
    }

    pub fn writes_volumes(&self) -> bool {
        self.iter_written_volumes().next().is_some()
    }

    /// Lists the volumes of a fork, which has copies of those that this sandbox writes.
    pub fn list_volumes_of_fork(&self) -> Vec<AttachedVolume> {
        let mut volumes = self.volumes.clone();
        for volume in volumes
            .iter_mut()
            .filter(|v| v.access == VolumeAccess::Write)
        {
            volume.access = VolumeAccess::Copy;
        }
        volumes
    }

    pub fn has_model_proxy(&self) -> bool {
        self.agent.is_some() || !self.model_at.is_empty()
    }

    /// Returns whether a checkpoint of this sandbox is the copy of its parent's. Such a checkpoint
    /// still has the parent's jobs, host name and machine id.
    pub fn is_inherited(&self, manifest: &Manifest) -> bool {
        match self.forked_from {
            Some(checkpoint) => manifest.parent == Some(checkpoint),
            // Older releases lack the field. There, only a fork begins with a parent checkpoint.
            None => manifest.parent.is_some() && manifest.turn == TurnNo(1),
        }
    }
}

/// Brings a stored record into the present form. It runs at each reading, because the restore of a
/// backup brings old forms back.
fn upgrade_json(mut stored: Value) -> Value {
    // Releases 0.5 to 0.8 have wrapped the record of a volume's writer.
    let wrapped = stored.get_mut("volume_writer").map(Value::take);
    wrapped.unwrap_or(stored)
}

/// The end of a turn from which a fork began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkPoint {
    pub sandbox: SandboxId,
    pub turn: TurnNo,
}

/// A host's record of a sandbox that runs there: `local.json` in its directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LocalRecord {
    pub id: SandboxId,
    pub epoch: Epoch,
    /// The version of its assignment to this host; 0 for a host without a cluster.
    #[serde(default)]
    pub assignment: u64,
    /// Paused by a user, not by a capture that was cut short.
    pub paused: bool,
    /// The time of that pause; 0 if it is not known.
    #[serde(default)]
    pub paused_ms: u64,
    /// It is paused, the store knows that, and the newest checkpoint has its state.
    #[serde(default)]
    pub is_pause_saved: bool,
    /// It was restored as paused, so its hook `on-restore` has yet to run.
    #[serde(default)]
    pub is_restore_hook_due: bool,
    /// The nonce of the running init. A fork with processes has that of its parent.
    #[serde(with = "hex::serde")]
    pub init_nonce: [u8; 32],
    /// The specification it was started with, including its init program, which a restore needs
    /// again.
    pub spec: SandboxSpec,
    /// See [`crate::backend::Started::pristine`].
    #[serde(default)]
    pub pristine: Option<Value>,
    /// Processes that the kernel killed for lack of memory, and that init outlived.
    #[serde(default)]
    pub oom_kills: u64,
    /// The boot of the machine in which it was started.
    #[serde(default)]
    pub boot_id: Option<String>,
    /// It died while its machine ran on, so a reboot does not bring it back.
    #[serde(default)]
    pub has_died: bool,
    /// Release 0.1 has started it. No daemon can adopt it, since its init has another protocol.
    #[serde(default)]
    pub lacks_user_namespace: bool,
    /// An instance that starts beside its predecessor takes the other of two names.
    #[serde(default)]
    pub has_second_name: bool,
    /// The fields `untold` and `mask`.
    #[serde(flatten)]
    pub book: SavedBook,
}

impl SandboxDir {
    pub fn local(&self) -> PathBuf {
        self.0.join("local.json")
    }

    pub fn save(&self, record: &LocalRecord) -> Result<()> {
        let json = serde_json::to_vec(record).expect("a record has only text keys");
        write_synced(&self.local(), &json, 0o600)
    }

    /// Reads the record. None if `local.json` is missing or cannot be parsed.
    pub fn load(&self) -> Result<Option<LocalRecord>> {
        match std::fs::read(self.local()) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)
                .inspect_err(|e| {
                    tracing::error!(dir = %self.0.display(), error = %e, "local.json is damaged");
                })
                .ok()),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).context(format!("reading {}", self.local().display())),
        }
    }
}

pub fn check_annotation(text: &str) -> Result<()> {
    if text.len() > MAX_ANNOTATION_BYTES {
        return Err(HostError::invalid(format!(
            "an annotation has at most {MAX_ANNOTATION_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Names an instance of a sandbox for its back end.
pub fn name_instance(id: SandboxId, is_second: bool) -> Result<SandboxName> {
    let suffix = if is_second { "-2" } else { "" };
    Ok(SandboxName::new(&format!("{id}{suffix}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the fields that every release has written.
    fn build_oldest_form() -> Value {
        json!({
            "name": "a", "image_name": "small", "image": TreeId([1; 32]), "domain": "default",
            "spec": {}, "init_nonce": "02".repeat(32), "created_ms": 3,
        })
    }

    fn decode(stored: Value) -> SandboxRecord {
        SandboxRecord::decode("sandbox a", stored).unwrap().unwrap()
    }

    #[test]
    fn wrapped_record_of_a_writer_opens_whole_and_is_written_plainly() {
        let mut plain = build_oldest_form();
        plain["needs"] = json!(["tidepool.volumes"]);
        plain["volumes"] = json!([{"name": "out", "path": "/out", "access": "write"}]);
        plain["later"] = json!(1);
        let record = decode(json!({"needs": plain["needs"], "volume_writer": plain}));
        assert!(record.writes_volumes());
        assert_eq!(record, decode(plain.clone()));
        let written = record.to_json();
        for field in ["name", "needs", "volumes", "later"] {
            assert_eq!(written[field], plain[field], "{field}");
        }
        assert_eq!(written.get("volume_writer"), None);
    }

    #[test]
    fn fallback_and_repeatable_writes_keep_the_places_in_which_0_8_reads_them() {
        let mut stored = build_oldest_form();
        let oldest = decode(stored.clone());
        assert!(!oldest.accept_older && !oldest.accept_files);
        stored["accept_older"] = json!(true);
        stored["egress"] = json!({
            "policy": {}, "repeatable": ["a.test/jobs"],
            "authority": {"certificate": "c", "key": "k"},
        });
        let record = decode(stored);
        let written = record.to_json();
        assert_eq!(record.egress.unwrap().policy.repeatable, ["a.test/jobs"]);
        assert_eq!(written["egress"]["repeatable"], json!(["a.test/jobs"]));
        assert_eq!(written["accept_older"], true);
    }
}
