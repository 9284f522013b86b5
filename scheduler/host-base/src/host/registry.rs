//! The sandboxes that this host knows. Every request finds its sandbox here.
//!
//! In a cluster, the registry is a cache of the store: it also has the sandboxes of other hosts
//! that requests have named lately. Each sandbox that does not run on this host has the state
//! `Dead` here. Periodic work must not do IO for those: see `docs/design/71-large-fleets.md`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use parking_lot::{Mutex, RwLock};
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::teams::{is_visible, split_team, strip_team};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::context::HostContext;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, HostError, Result};
use crate::host::sandbox_ref::SandboxRef;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::head::HeadGuess;

/// The fewest digits of an id that name a sandbox.
const MIN_PREFIX: usize = 4;
/// The pause after a reading of all records for a view, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Records that are read at the same time.
const LOOKUPS: usize = 32;

pub struct Registry {
    /// Wakes the keeper of the anchor pod when a sandbox begins to start here.
    pub starts: tokio::sync::Notify,
    context: Arc<HostContext>,
    known: RwLock<Known>,
    /// The known sandboxes that were named since the last call of [`Self::forget_unused`].
    named: Mutex<HashSet<SandboxId>>,
    /// The time from which [`Self::learn_all_if_due`] reads the store again.
    next_reading: tokio::sync::Mutex<Instant>,
}

#[derive(Default)]
struct Known {
    by_id: BTreeMap<SandboxId, Arc<Sandbox>>,
    /// A name may also belong to sandboxes of whose removal this host has not learned yet.
    names: BTreeSet<(String, SandboxId)>,
    /// The number of sandboxes with an idle time of their own.
    sleepers: usize,
}

impl Known {
    fn insert(&mut self, sandbox: Arc<Sandbox>) {
        self.remove(sandbox.id);
        self.names.insert((sandbox.record.name.clone(), sandbox.id));
        self.sleepers += usize::from(sandbox.record.sleep_after_s.is_some());
        self.by_id.insert(sandbox.id, sandbox);
    }

    fn remove(&mut self, id: SandboxId) {
        let Some(sandbox) = self.by_id.remove(&id) else {
            return;
        };
        self.names.remove(&(sandbox.record.name.clone(), id));
        self.sleepers -= usize::from(sandbox.record.sleep_after_s.is_some());
    }

    fn list_named(&self, name: &str) -> Vec<Arc<Sandbox>> {
        let [first, last] = [0, u8::MAX].map(|byte| (name.to_owned(), SandboxId([byte; 16])));
        let ids = self.names.range(first..=last).map(|(_, id)| id);
        ids.filter_map(|id| self.by_id.get(id).cloned()).collect()
    }

    /// After the name of a team, a prefix selects only among the sandboxes of that.
    fn list_prefixed(&self, which: &str) -> Vec<Arc<Sandbox>> {
        let (team, prefix) = split_team(which);
        let ids = expand_prefix(prefix).into_iter();
        let found = ids
            .flat_map(|ids| self.by_id.range(ids))
            .map(|(_, sandbox)| sandbox);
        found
            .filter(|sandbox| is_visible(team, &sandbox.record.name))
            .cloned()
            .collect()
    }
}

/// Returns the ids that begin with `prefix`, if it is long enough to name a sandbox.
fn expand_prefix(prefix: &str) -> Option<RangeInclusive<SandboxId>> {
    let is_digit = |c: u8| matches!(c, b'0'..=b'9' | b'a'..=b'f');
    if prefix.len() < MIN_PREFIX || !prefix.bytes().all(is_digit) {
        return None;
    }
    let (first, last) = (format!("{prefix:0<32}"), format!("{prefix:f<32}"));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

impl Registry {
    pub(super) fn new(context: Arc<HostContext>) -> Self {
        Self {
            context,
            starts: Default::default(),
            known: RwLock::default(),
            named: Mutex::default(),
            next_reading: tokio::sync::Mutex::new(Instant::now()),
        }
    }

    /// Lists all known sandboxes, oldest first.
    pub fn list(&self) -> Vec<Arc<Sandbox>> {
        let mut all = self.list_unsorted();
        all.sort_by_key(|s| (s.record.created_ms, s.id));
        all
    }

    fn list_unsorted(&self) -> Vec<Arc<Sandbox>> {
        self.known.read().by_id.values().cloned().collect()
    }

    /// Lists the sandboxes that are not dead on this host, oldest first.
    pub fn list_living(&self) -> Vec<Arc<Sandbox>> {
        let mut living = self.list_unsorted();
        living.retain(|s| s.state() != SandboxState::Dead);
        living.sort_by_key(|s| (s.record.created_ms, s.id));
        living
    }

    /// Lists the sandboxes that have a directory on this host. Its cost does not depend on others.
    pub fn list_on_disk(&self) -> Result<Vec<Arc<Sandbox>>> {
        let dir = self.context.state.sandboxes();
        let reading = || format!("reading {}", dir.display());
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&dir).context(reading())? {
            let name = entry.context(reading())?.file_name();
            let id = name.to_str().and_then(|name| name.parse().ok());
            found.extend(id.and_then(|id| self.get(id)));
        }
        Ok(found)
    }

    /// Returns whether any known sandbox has an idle time of its own.
    pub fn has_sleepers(&self) -> bool {
        self.known.read().sleepers > 0
    }

    pub fn get(&self, id: SandboxId) -> Option<Arc<Sandbox>> {
        self.known.read().by_id.get(&id).cloned()
    }

    /// Returns the known sandbox that `which` may mean, and leaves `which` unbound. Another host
    /// may have removed that sandbox, and given its name to a new one.
    pub fn guess(&self, which: &SandboxRef) -> Result<Arc<Sandbox>> {
        let found = match which.id() {
            Some(id) => self.get(id),
            None => self.search(which.text())?,
        };
        let found = found.ok_or_else(|| which.describe_absence())?;
        self.named.lock().insert(found.id);
        Ok(found)
    }

    /// Finds a known sandbox without the store. In a cluster, the request must have located or
    /// resolved `which` before.
    pub fn find(&self, which: &SandboxRef) -> Result<Arc<Sandbox>> {
        self.guess(which).inspect(|found| which.bind(found.id))
    }

    /// Searches by a name, an id or a unique prefix of an id.
    fn search(&self, which: &str) -> Result<Option<Arc<Sandbox>>> {
        let named = self.known.read().list_named(which).into_iter();
        let rank = |s: &Arc<Sandbox>| (s.instance().is_some(), s.record.created_ms);
        if let Some(present) = named.max_by_key(rank) {
            return Ok(Some(present));
        }
        let prefixed = self.known.read().list_prefixed(which);
        match prefixed.as_slice() {
            [] | [_] => Ok(prefixed.into_iter().next()),
            _ => Err(HostError::invalid(format!(
                "{which:?} begins the ids of several sandboxes"
            ))),
        }
    }

    /// As [`Self::find`], but asks the store unless the sandbox lives here or `which` is bound.
    pub async fn resolve(&self, which: &SandboxRef) -> Result<Arc<Sandbox>> {
        match self.guess(which) {
            Ok(known) if which.id().is_some() || known.state() != SandboxState::Dead => {
                which.bind(known.id);
                Ok(known)
            }
            _ => self.look_up(which).await,
        }
    }

    /// As [`Self::find`], but always asks the store, and forgets what `which` no longer names.
    pub async fn look_up(&self, which: &SandboxRef) -> Result<Arc<Sandbox>> {
        let (sandbox, _) = self.look_up_with_head(which).await?;
        which.bind(sandbox.id);
        Ok(sandbox)
    }

    /// As [`Self::look_up`], with the newest turn that the store has named. Leaves `which` unbound.
    pub(super) async fn look_up_with_head(
        &self,
        which: &SandboxRef,
    ) -> Result<(Arc<Sandbox>, HeadGuess)> {
        let stored = match which.id() {
            Some(id) => self.learn_id(id).await?,
            None => self.learn_name(which.text()).await?,
        };
        let sandbox = self.guess(which)?;
        let own = stored.iter().find(|record| record.id == sandbox.id);
        Ok((sandbox, own.map(HeadGuess::of_stored).unwrap_or_default()))
    }

    async fn learn_id(&self, id: SandboxId) -> Result<Vec<StoredSandbox>> {
        let asked_at = Instant::now();
        let suspects = Vec::from_iter(self.get(id));
        let stored = Vec::from_iter(self.context.store.client.sandbox(id).await?);
        self.replace_suspects(suspects, &stored, asked_at)?;
        Ok(stored)
    }

    /// Learns and returns the records that a name, an id or the start of an id stands for.
    async fn learn_name(&self, which: &str) -> Result<Vec<StoredSandbox>> {
        let client = &self.context.store.client;
        let asked_at = Instant::now();
        // Listed before the question, so that a sandbox that is made meanwhile is not forgotten.
        let (mut suspects, prefixed) = {
            let known = self.known.read();
            (known.list_named(which), known.list_prefixed(which))
        };
        let ids = expand_prefix(strip_team(which));
        let whole_id = ids.as_ref().filter(|ids| ids.start() == ids.end());
        let by_id = async { Some(client.sandbox(*whole_id?.start()).await) };
        let (by_name, by_id) = tokio::join!(client.sandbox_by_name(which), by_id);
        let mut stored = Vec::from_iter(by_name?);
        if let Some(ids) = ids.filter(|_| stored.is_empty()) {
            stored = match by_id {
                Some(found) => Vec::from_iter(found?),
                None => client.sandboxes_between(*ids.start(), *ids.end()).await?,
            };
            suspects.extend(prefixed);
        }
        self.replace_suspects(suspects, &stored, asked_at)?;
        Ok(stored)
    }

    /// Learns the stored records, and forgets the dead `suspects` that are not among them.
    fn replace_suspects(
        &self,
        suspects: Vec<Arc<Sandbox>>,
        stored: &[StoredSandbox],
        asked_at: Instant,
    ) -> Result<()> {
        for record in stored {
            self.learn_reading(record, asked_at)?;
        }
        for sandbox in suspects {
            let is_stored = stored.iter().any(|record| record.id == sandbox.id);
            if !is_stored && sandbox.state() == SandboxState::Dead {
                self.remove(sandbox.id);
            }
        }
        Ok(())
    }

    /// Learns the sandboxes of the store, and forgets those that are gone.
    pub async fn learn_all(&self) -> Result<()> {
        let mut stored_ids = BTreeSet::new();
        let asked_at = Instant::now();
        for stored in self.context.store.client.sandboxes().await? {
            self.learn_reading(&stored, asked_at)?;
            stored_ids.insert(stored.id);
        }
        for sandbox in self.list_unsorted() {
            // A sandbox that is being created may be missing from the answer, but is not dead.
            if !stored_ids.contains(&sandbox.id) && sandbox.state() == SandboxState::Dead {
                self.remove(sandbox.id);
            }
        }
        Ok(())
    }

    /// Learns those of these sandboxes that the store has. A damaged one is left out, as in a list.
    pub async fn learn_each(&self, ids: &[SandboxId]) -> Result<Vec<Arc<Sandbox>>> {
        let learn = async |id: SandboxId| match self.context.store.client.sandbox(id).await {
            Ok(Some(stored)) => self.learn_sandbox(&stored),
            Ok(None) => Ok(None),
            Err(error) if error.kind() == ErrorKind::Corruption => {
                tracing::error!(sandbox = %id, %error, "skipped a damaged record");
                Ok(None)
            }
            Err(e) => Err(e.into()),
        };
        let mut found = Vec::new();
        for batch in ids.chunks(LOOKUPS) {
            let lookups = Vec::from_iter(batch.iter().map(|id| learn(*id)));
            found.extend(try_join_all(lookups).await?.into_iter().flatten());
        }
        Ok(found)
    }

    /// Counts the sandboxes of the domain.
    pub async fn count_all(&self) -> Result<u64> {
        if self.context.lease.is_some() {
            return Ok(self.context.store.client.count_sandboxes().await?);
        }
        Ok(self.count_known())
    }

    pub fn count_known(&self) -> u64 {
        self.known.read().by_id.len() as u64
    }

    /// As [`Self::learn_all`], for views that poll. The longer a reading takes, the rarer it is.
    pub async fn learn_all_if_due(&self) -> Result<()> {
        // A host without a cluster makes all its sandboxes itself.
        if self.context.lease.is_none() {
            return Ok(());
        }
        let mut next = self.next_reading.lock().await;
        let since = Instant::now();
        if since >= *next {
            self.learn_all().await?;
            *next = Instant::now() + (since.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
        }
        Ok(())
    }

    /// As [`Self::learn_sandbox`], for a record that was asked for at a known time.
    fn learn_reading(&self, stored: &StoredSandbox, asked_at: Instant) -> Result<()> {
        if let Some(known) = self.get(stored.id) {
            known.check_versions(stored, asked_at);
        }
        self.learn_sandbox(stored).map(drop)
    }

    /// Returns the sandbox of a stored record, and adds it if it is new. Returns `None` if it
    /// belongs to another domain.
    pub fn learn_sandbox(&self, stored: &StoredSandbox) -> Result<Option<Arc<Sandbox>>> {
        let store = &self.context.store;
        self.named.lock().insert(stored.id);
        if let Some(sandbox) = self.get(stored.id) {
            if sandbox.sleep.is_older_than(stored.meta_version)
                && let Some(record) = SandboxRecord::open(store, stored)?
            {
                sandbox.learn_record(stored.meta_version, &record);
            }
            sandbox.settings.learn_labels(stored);
            return Ok(Some(sandbox));
        }
        let Some(record) = SandboxRecord::open(store, stored)? else {
            return Ok(None);
        };
        if let Some(digest) = record.unsealed_turns {
            store.unsealed.vouch_for_turns(stored.id, digest);
        }
        let state = TurnState::new(stored.epoch, stored.last_turn);
        let sandbox = self.build_sandbox(stored.id, record, state);
        sandbox.learn_record(stored.meta_version, &sandbox.record);
        sandbox.settings.learn_labels(stored);
        // Another task may have learned it meanwhile. The first one stays.
        let mut known = self.known.write();
        if !known.by_id.contains_key(&stored.id) {
            known.insert(sandbox);
        }
        Ok(known.by_id.get(&stored.id).cloned())
    }

    /// Adds a sandbox that this host is creating. Replaces an entry that was learned meanwhile.
    pub fn insert_starting(
        &self,
        id: SandboxId,
        record: SandboxRecord,
        state: TurnState,
        assignment: u64,
    ) -> Arc<Sandbox> {
        let sandbox = self.build_sandbox(id, record, state);
        sandbox.note(LifeEvent::Claimed { assignment });
        sandbox.note(LifeEvent::BeginStart);
        self.known.write().insert(sandbox.clone());
        self.starts.notify_one();
        sandbox
    }

    pub fn remove(&self, id: SandboxId) {
        self.known.write().remove(id);
        self.named.lock().remove(&id);
    }

    pub(crate) fn list_dead_ids(&self) -> HashSet<SandboxId> {
        let dead = self.list_unsorted().into_iter();
        (dead
            .filter(|s| s.state() == SandboxState::Dead)
            .map(|s| s.id))
        .collect()
    }

    /// Forgets a sandbox that the store no longer has, unless this host is still at work on it.
    pub fn forget_removed(&self, id: SandboxId) {
        let is_absent = |s: &Sandbox| s.state() == SandboxState::Dead && !s.dir.0.exists();
        if self.get(id).is_some_and(|sandbox| is_absent(&sandbox)) {
            self.remove(id);
        }
    }

    /// Forgets the sandboxes that are not on this host, that nothing holds, and that no request has
    /// named since the last call. `must_stay` keeps further ones.
    pub fn forget_unused(&self, mut must_stay: impl FnMut(&Sandbox) -> bool) {
        let named = std::mem::take(&mut *self.named.lock());
        for sandbox in self.list_unsorted() {
            let is_absent = || sandbox.state() == SandboxState::Dead && !sandbox.dir.0.exists();
            if named.contains(&sandbox.id) || !is_absent() || must_stay(&sandbox) {
                continue;
            }
            let mut known = self.known.write();
            // The table holds it once, and this loop too.
            if Arc::strong_count(&sandbox) <= 2 && !self.named.lock().contains(&sandbox.id) {
                known.remove(sandbox.id);
            }
        }
    }

    /// Describes a sandbox. In a cluster, names this host if the sandbox runs here.
    pub fn describe(&self, sandbox: &Sandbox) -> SandboxInfo {
        let info = sandbox.info();
        let is_in_cluster = self.context.lease.is_some();
        let has_host = is_in_cluster && info.state != SandboxState::Dead;
        SandboxInfo {
            host: has_host.then(|| self.context.config.choose_host_name()),
            ..info
        }
    }

    /// Describes all known sandboxes, oldest first.
    pub(crate) fn describe_all(&self) -> Vec<SandboxInfo> {
        self.list().iter().map(|s| self.describe(s)).collect()
    }

    fn build_sandbox(
        &self,
        id: SandboxId,
        record: SandboxRecord,
        state: TurnState,
    ) -> Arc<Sandbox> {
        let dir = SandboxDir(self.context.state.sandboxes().join(id.to_string()));
        Sandbox::new(id, record, dir, &self.context, state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_of_4_to_32_hex_digits_names_exactly_the_ids_that_begin_with_it() {
        let id = |start: &str, fill: &str| -> SandboxId {
            let digits = start.to_owned() + &fill.repeat(32 - start.len());
            digits.parse().unwrap()
        };
        assert_eq!(
            expand_prefix("0abcd"),
            Some(id("0abcd", "0")..=id("0abcd", "f"))
        );
        assert_eq!(
            expand_prefix(&"7".repeat(32)),
            Some(id("", "7")..=id("", "7"))
        );
        for name in ["", "abc", "ABCD", "abcg", "abcé", &"7".repeat(33)] {
            assert_eq!(expand_prefix(name), None, "{name}");
        }
    }
}
