//! The sandboxes of the domain that may need action at some time: those with a time to live, the
//! sleeping ones, those with further images, and those of the E2B gateway.
//! `daemon/expiry.rs` and the gateway read it.
//!
//! It follows the store's changes, and lists all records only once after each gap in them. See
//! `docs/design/114-old-clusters.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_e2b::RecordIndex;
use tidepool_proto::api::OnExpiry;
use tidepool_proto::{Epoch, GroupId, SandboxId, TurnNo};
use tidepool_scheduler_core::expiry::Sighting;
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::Result;
use crate::host::registry::Registry;
use crate::sandbox::record::SandboxRecord;
use crate::state::lease;
use crate::store::transfer::Store;

/// A sandbox whose record of this version tells that it sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sleeper {
    pub id: SandboxId,
    pub epoch: Epoch,
    pub version: u64,
}

#[derive(Default)]
struct Position {
    cursors: HashMap<GroupId, Bytes>,
    /// The catalog also has the records that have not changed since its first cursors.
    is_complete: bool,
}

#[derive(Default)]
struct Entries {
    sightings: HashMap<SandboxId, Sighting>,
    /// The sleepers that this host has not marked in the store.
    unmarked: BTreeMap<SandboxId, Sleeper>,
    /// The images of sandboxes that their checkpoints do not name.
    further_images: HashMap<SandboxId, Vec<String>>,
    /// The entries have each record that was in the store at this uptime.
    complete_at: Option<Duration>,
}

#[derive(Default)]
pub struct Catalog {
    /// Locked during an update.
    position: tokio::sync::Mutex<Position>,
    entries: Mutex<Entries>,
    pub gateway_records: RecordIndex,
    is_watcher: AtomicBool,
}

impl Catalog {
    /// Returns whether this host does the work that one host does for its whole domain.
    pub fn is_watcher(&self) -> bool {
        self.is_watcher.load(Relaxed)
    }

    pub fn set_watcher(&self, is_watcher: bool) {
        self.is_watcher.store(is_watcher, Relaxed);
    }

    /// Reads all changes up to now. With `needs_all`, it also reads the records that it lacks.
    pub(crate) async fn update(
        &self,
        store: &Store,
        known: &Registry,
        needs_all: bool,
    ) -> Result<()> {
        let mut position = self.position.lock().await;
        let began = lease::now();
        if self.read_changes(store, known, &mut position).await? {
            position.is_complete = false;
            self.clear();
        }
        if needs_all && !position.is_complete {
            let (mut after, mut unseen) = (None, known.list_dead_ids());
            loop {
                let page = store.client.sandboxes_after(after).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.id);
                for stored in &page {
                    unseen.remove(&stored.id);
                    self.note_record(store, known, stored);
                }
            }
            unseen.into_iter().for_each(|id| known.forget_removed(id));
            position.is_complete = true;
            self.gateway_records.mark_complete();
        }
        self.entries.lock().complete_at = position.is_complete.then_some(began);
        Ok(())
    }

    /// Forgets everything, for a host that stops following the changes.
    pub async fn reset(&self) {
        let mut position = self.position.lock().await;
        *position = Position::default();
        self.clear();
    }

    fn clear(&self) {
        *self.entries.lock() = Entries::default();
        self.gateway_records.clear();
    }

    /// Returns whether any shard has a gap. Its cursor moves only once all shards have answered, so
    /// that a failure does not hide the gap.
    async fn read_changes(
        &self,
        store: &Store,
        known: &Registry,
        position: &mut Position,
    ) -> Result<bool> {
        let mut after_gaps = Vec::new();
        for group in store.client.list_sandbox_groups().await? {
            loop {
                let cursor = position.cursors.get(&group).cloned().unwrap_or_default();
                let page = store.client.read_sandbox_changes(group, cursor).await?;
                if page.has_gap {
                    after_gaps.push((group, page.cursor));
                    break;
                }
                for stored in &page.changed {
                    self.note_record(store, known, stored);
                }
                for id in page.removed {
                    self.forget(id);
                    known.forget_removed(id);
                }
                position.cursors.insert(group, page.cursor);
                if !page.more {
                    break;
                }
            }
        }
        let has_gap = !after_gaps.is_empty();
        position.cursors.extend(after_gaps);
        Ok(has_gap)
    }

    /// A damaged record is left out. Each request for its sandbox reports the damage.
    fn note_record(&self, store: &Store, known: &Registry, stored: &StoredSandbox) {
        let (id, epoch, version) = (stored.id, stored.epoch, stored.meta_version);
        // A host without a cluster lists from memory, and has no other way to learn of labels.
        if let Some(sandbox) = known.get(id) {
            sandbox.settings.learn_labels(stored);
        }
        let Some(record) = SandboxRecord::open(store, stored).ok().flatten() else {
            return self.forget(id);
        };
        let images = record.list_further_images();
        if !images.is_empty() {
            self.entries.lock().further_images.insert(id, images);
        }
        // The time of a sandbox does not run during its creation.
        if stored.last_turn == TurnNo(0) {
            return;
        }
        (self.gateway_records).note(id, &record.name, &record.annotation);
        let is_asleep = record.asleep_since_ms.is_some();
        let mut entries = self.entries.lock();
        match (record.lifetime).filter(|own| !is_asleep || own.on_expiry == OnExpiry::Remove) {
            Some(lifetime) => entries.sightings.insert(
                id,
                Sighting {
                    id,
                    epoch,
                    lifetime,
                },
            ),
            None => entries.sightings.remove(&id),
        };
        // The newest files of a volume are only in the checkpoint of its writer, which must stay.
        if is_asleep && !record.writes_volumes() {
            entries.unmarked.insert(id, Sleeper { id, epoch, version });
        } else {
            entries.unmarked.remove(&id);
        }
    }

    fn forget(&self, id: SandboxId) {
        self.gateway_records.forget(id);
        let mut entries = self.entries.lock();
        entries.sightings.remove(&id);
        entries.unmarked.remove(&id);
        entries.further_images.remove(&id);
    }

    /// Returns the images that only sealed records name, and the uptime up to which that list is
    /// complete. Returns `None` while the catalog lacks records.
    pub fn list_further_images(&self) -> Option<(BTreeSet<String>, Duration)> {
        let entries = self.entries.lock();
        let complete_at = entries.complete_at?;
        let names = BTreeSet::from_iter(entries.further_images.values().flatten());
        Some((names.into_iter().cloned().collect(), complete_at))
    }

    /// Lists the sandboxes whose time to live can end.
    pub fn list_sightings(&self) -> Vec<Sighting> {
        self.entries.lock().sightings.values().copied().collect()
    }

    /// Lists at most `limit` sleepers without a mark, from the id `first` on.
    pub fn list_unmarked(&self, first: SandboxId, limit: usize) -> Vec<Sleeper> {
        let entries = self.entries.lock();
        let all = (entries.unmarked.range(first..)).chain(entries.unmarked.range(..first));
        all.take(limit).map(|(_, sleeper)| *sleeper).collect()
    }

    pub fn note_mark(&self, sleeper: Sleeper) {
        let unmarked = &mut self.entries.lock().unmarked;
        if unmarked.get(&sleeper.id) == Some(&sleeper) {
            unmarked.remove(&sleeper.id);
        }
    }
}
