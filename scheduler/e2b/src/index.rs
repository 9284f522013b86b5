//! The parts of the E2B records that the gateway has to search: time-outs, the names of snapshots,
//! and the signers of URLs. The host keeps the index current, and offers it as a [`Directory`].

use std::collections::{BTreeSet, HashMap};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::api::{Annotation, ApiError};
use tidepool_proto::teams::{qualify, split_team, strip_team};

use crate::record::{MAX_TOKEN_IDS, Record, strip_default_tag};

/// The id of a sandbox, and that of a team's token or an empty text.
pub(crate) type Signer = (String, String);
/// The hash of a team and of a name or an id of one of its snapshots.
type Alias = [u8; 32];

/// The gateway's view of all sandboxes, which its host provides.
pub trait Directory: Send + Sync {
    fn index(&self) -> &RecordIndex;

    /// Brings the index up to date. Without `needs_all`, it may lack records that have not changed
    /// since the host has started.
    fn update_index(&self, needs_all: bool) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Reads the annotations of a team, or of the sandboxes without one, and keeps the wanted ones.
    fn list_annotations<'a>(
        &'a self,
        team: Option<&'a str>,
        is_wanted: &'a (dyn Fn(&Annotation) -> bool + Sync),
    ) -> BoxFuture<'a, Result<Vec<Annotation>, ApiError>>;
}

struct Entry {
    /// The full name of its sandbox.
    name: String,
    due_ms: Option<u64>,
    aliases: Vec<Alias>,
    /// The ids of the tokens that may have signed a URL for it.
    token_ids: Vec<String>,
}

impl Entry {
    fn of_record(name: &str, record: Record) -> Self {
        let (team, id) = split_team(name);
        let aliases = record.list_snapshot_names(id);
        Self {
            name: name.to_owned(),
            due_ms: record.find_due_change(u64::MAX).map(|_| record.end_ms),
            aliases: aliases.map(|alias| derive_alias(team, alias)).collect(),
            token_ids: match (record.state(), team) {
                (None, _) => Vec::new(),
                (_, None) => vec![String::new()],
                (_, Some(_)) => record
                    .token_ids
                    .iter()
                    .take(MAX_TOKEN_IDS)
                    .cloned()
                    .collect(),
            },
        }
    }
}

fn derive_alias(team: Option<&str>, name: &str) -> Alias {
    // A name may hold any character, so its team stands in front of a separator of its own.
    let text = format!("{} {name}", qualify(team, ""));
    blake3::hash(text.as_bytes()).into()
}

#[derive(Default)]
struct Tables {
    entries: HashMap<SandboxId, Entry>,
    by_time: BTreeSet<(u64, SandboxId)>,
    by_alias: BTreeSet<(Alias, SandboxId)>,
    is_complete: bool,
}

#[derive(Default)]
pub struct RecordIndex(Mutex<Tables>);

impl RecordIndex {
    /// Notes the present annotation of a sandbox, which need not be one of the gateway.
    pub fn note(&self, id: SandboxId, name: &str, annotation: &str) {
        let entry = Record::decode(annotation).map(|record| Entry::of_record(name, record));
        self.replace(id, entry);
    }

    pub fn forget(&self, id: SandboxId) {
        self.replace(id, None);
    }

    pub fn clear(&self) {
        *self.0.lock() = Tables::default();
    }

    /// Notes that the index has all records, until it is cleared.
    pub fn mark_complete(&self) {
        self.0.lock().is_complete = true;
    }

    fn replace(&self, id: SandboxId, new: Option<Entry>) {
        let tables = &mut *self.0.lock();
        if let Some(old) = tables.entries.remove(&id) {
            tables.by_time.remove(&(old.due_ms.unwrap_or(0), id));
            for alias in old.aliases {
                tables.by_alias.remove(&(alias, id));
            }
        }
        if let Some(new) = new {
            tables.by_time.extend(new.due_ms.map(|ms| (ms, id)));
            (tables.by_alias).extend(new.aliases.iter().map(|alias| (*alias, id)));
            tables.entries.insert(id, new);
        }
    }

    /// Lists the full names of the sandboxes whose pause or kill is due.
    pub(crate) fn list_due(&self, now_ms: u64) -> Vec<String> {
        let tables = self.0.lock();
        let due = tables.by_time.iter().take_while(|(ms, _)| *ms <= now_ms);
        due.map(|(_, id)| tables.entries[id].name.clone()).collect()
    }

    /// Lists the ids of a team's snapshots that have this id or name. Returns `None` if the index
    /// lacks records.
    pub(crate) fn list_snapshots(&self, team: Option<&str>, which: &str) -> Option<Vec<String>> {
        let (tables, alias) = (self.0.lock(), derive_alias(team, strip_default_tag(which)));
        let [first, last] = [0, u8::MAX].map(|byte| (alias, SandboxId([byte; 16])));
        let found = tables.by_alias.range(first..=last);
        let ids = found.map(|(_, id)| strip_team(&tables.entries[id].name).to_owned());
        tables.is_complete.then(|| ids.collect())
    }

    /// Also returns whether the index has all records.
    pub(crate) fn list_signers(&self) -> (Vec<Signer>, bool) {
        let (tables, mut signers) = (self.0.lock(), Vec::new());
        for entry in tables.entries.values() {
            let id = strip_team(&entry.name);
            signers.extend(
                entry
                    .token_ids
                    .iter()
                    .map(|token| (id.to_owned(), token.clone())),
            );
        }
        (signers, tables.is_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Phase;

    fn note(index: &RecordIndex, n: u8, name: &str, phase: Phase, end_ms: u64) {
        let record = Record {
            phase,
            end_ms,
            name: Some("base:latest".into()),
            ..Record::default()
        };
        index.note(SandboxId([n; 16]), name, &record.encode());
    }

    #[test]
    fn only_the_newest_version_of_a_record_is_due() {
        let index = RecordIndex::default();
        note(&index, 1, "a", Phase::Running, 10);
        note(&index, 2, "b", Phase::Paused, 10);
        assert_eq!(index.list_due(10), ["a"]);
        note(&index, 1, "a", Phase::Running, 20);
        assert!(index.list_due(19).is_empty());
        index.forget(SandboxId([1; 16]));
        assert!(index.list_due(20).is_empty());
        assert_eq!(index.list_signers().0, [("b".into(), String::new())]);
    }

    #[test]
    fn snapshot_is_found_by_its_id_and_its_name_only_within_its_team() {
        let index = RecordIndex::default();
        note(&index, 1, "lab~s", Phase::Snapshot, 0);
        note(&index, 2, "lab~r", Phase::Running, 0);
        assert_eq!(index.list_snapshots(Some("lab"), "s"), None);
        index.mark_complete();
        for which in ["s", "base", "base:default"] {
            assert_eq!(index.list_snapshots(Some("lab"), which).unwrap(), ["s"]);
        }
        for which in ["base", "lab~base"] {
            assert_eq!(index.list_snapshots(None, which), Some(Vec::new()));
        }
    }
}
