//! The sandboxes that this host knows. Every request finds its sandbox here.
//!
//! The registry follows the store, so it also has the sandboxes of other hosts. Each sandbox that
//! does not run on this host has the state `Dead` here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use tidepool_proto::SandboxId;
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::record::{SandboxDir, SandboxRecord};
use crate::sandbox::{Sandbox, TurnState};

/// The fewest digits of an id that name a sandbox.
const MIN_PREFIX: usize = 4;

pub(crate) struct Registry {
    context: Arc<HostContext>,
    by_id: RwLock<BTreeMap<SandboxId, Arc<Sandbox>>>,
}

impl Registry {
    pub(super) fn new(context: Arc<HostContext>) -> Self {
        Self {
            context,
            by_id: RwLock::default(),
        }
    }

    /// Lists all known sandboxes, oldest first.
    pub(crate) fn list(&self) -> Vec<Arc<Sandbox>> {
        let mut all: Vec<_> = self.by_id.read().values().cloned().collect();
        all.sort_by_key(|s| (s.record.created_ms, s.id));
        all
    }

    pub(crate) fn get(&self, id: SandboxId) -> Option<Arc<Sandbox>> {
        self.by_id.read().get(&id).cloned()
    }

    /// Finds a known sandbox by its name, its id or a unique prefix of the id.
    pub(crate) fn find(&self, which: &str) -> Result<Arc<Sandbox>> {
        let all = self.by_id.read();
        if let Some(found) = all.values().find(|s| s.record.name == which) {
            return Ok(found.clone());
        }
        let prefixed: Vec<_> = all
            .values()
            .filter(|s| which.len() >= MIN_PREFIX && s.id.to_string().starts_with(which))
            .collect();
        match prefixed.as_slice() {
            [one] => Ok(Arc::clone(one)),
            [] => Err(HostError::not_found(format!(
                "there is no sandbox {which:?}; `tidepool sandbox list` shows those there are"
            ))),
            _ => Err(HostError::invalid(format!(
                "{which:?} begins the ids of several sandboxes"
            ))),
        }
    }

    /// As [`Self::find`], but asks the store if the sandbox is unknown here.
    pub(crate) async fn find_or_learn(&self, which: &str) -> Result<Arc<Sandbox>> {
        if let Ok(known) = self.find(which) {
            return Ok(known);
        }
        self.learn_all().await?;
        self.find(which)
    }

    /// Learns the sandboxes of the store, and forgets those that are gone.
    pub(crate) async fn learn_all(&self) -> Result<()> {
        let mut stored_ids = BTreeSet::new();
        for stored in self.context.store.client.sandboxes().await? {
            self.learn_sandbox(&stored)?;
            stored_ids.insert(stored.id);
        }
        for sandbox in self.list() {
            // A sandbox that is being created may be missing from the answer, but is not dead.
            if !stored_ids.contains(&sandbox.id) && sandbox.state() == SandboxState::Dead {
                self.remove(sandbox.id);
            }
        }
        Ok(())
    }

    /// Returns the sandbox of a stored record, and adds it if it is new. Returns `None` if it
    /// belongs to another domain.
    pub(crate) fn learn_sandbox(&self, stored: &StoredSandbox) -> Result<Option<Arc<Sandbox>>> {
        if let Some(sandbox) = self.get(stored.id) {
            return Ok(Some(sandbox));
        }
        let store = &self.context.store;
        let Some(record) = SandboxRecord::open(store, stored)? else {
            return Ok(None);
        };
        if let Some(digest) = record.unsealed_turns {
            store.unsealed.vouch_for_turns(stored.id, digest);
        }
        let state = TurnState::new(stored.epoch, stored.last_turn);
        let sandbox = self.build_sandbox(stored.id, record, state);
        // Another task may have learned it meanwhile. The first one stays.
        let mut all = self.by_id.write();
        Ok(Some(all.entry(stored.id).or_insert(sandbox).clone()))
    }

    /// Adds a sandbox that this host is creating. Replaces an entry that was learned meanwhile.
    pub(crate) fn insert_starting(
        &self,
        id: SandboxId,
        record: SandboxRecord,
        state: TurnState,
        assignment: u64,
    ) -> Arc<Sandbox> {
        let sandbox = self.build_sandbox(id, record, state);
        sandbox.note(LifeEvent::Claimed { assignment });
        sandbox.note(LifeEvent::BeginStart);
        self.by_id.write().insert(id, sandbox.clone());
        sandbox
    }

    pub(crate) fn remove(&self, id: SandboxId) {
        self.by_id.write().remove(&id);
    }

    /// Describes a sandbox. In a cluster, names this host if the sandbox runs here.
    pub(crate) fn describe(&self, sandbox: &Sandbox) -> SandboxInfo {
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
