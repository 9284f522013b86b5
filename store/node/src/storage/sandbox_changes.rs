//! The sandboxes that have changed lately, in memory. The driver's writes feed the lists, and
//! `api/sandbox_changes.rs` reads them. See `docs/design/114-old-clusters.md`.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_proto::{DomainId, Epoch, GroupId, SandboxId};
use tidepool_store_raft::DiskOp;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{DomainScope, SandboxState, Write};

use crate::storage::db::Db;

/// The most changes that a shard remembers.
const CAPACITY: usize = 1 << 14;

/// The parts of a sandbox's state whose change counts: its epoch, the version of its metadata, and
/// whether its creation is complete.
type Version = (Epoch, u64, bool);

/// A position in the changes of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// Random for each list, so that no other node and no later start takes it for its own.
    list: u64,
    next: u64,
}

impl Cursor {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.list.to_be_bytes(), self.next.to_be_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (list, next) = bytes.split_first_chunk::<8>()?;
        Some(Self {
            list: u64::from_be_bytes(*list),
            next: u64::from_be_bytes(next.try_into().ok()?),
        })
    }
}

/// The changes that follow a cursor.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Each sandbox with the cursor behind its change. `None` if the changes are unknown.
    pub(crate) sandboxes: Option<Vec<(SandboxId, Cursor)>>,
    /// The cursor behind the newest change.
    pub(crate) end: Cursor,
}

struct ChangeList {
    end: Cursor,
    changes: VecDeque<(SandboxId, Arc<DomainId>)>,
    /// The last version of some sandboxes, so that their further turns add nothing.
    versions: HashMap<SandboxId, Version>,
}

impl ChangeList {
    fn new() -> Self {
        let list = rand::random();
        Self {
            end: Cursor { list, next: 0 },
            changes: VecDeque::with_capacity(CAPACITY),
            versions: HashMap::new(),
        }
    }

    /// Without a `version`, the change always counts.
    fn add(&mut self, id: SandboxId, domain: &DomainId, version: Option<Version>) {
        let old = match version {
            Some(version) => self.versions.insert(id, version),
            None => self.versions.remove(&id),
        };
        if version.is_some() && old == version {
            return;
        }
        if self.changes.len() == CAPACITY
            && let Some((oldest, _)) = self.changes.pop_front()
        {
            self.versions.remove(&oldest);
        }
        let last = self.changes.back().map(|(_, last)| last);
        let shared = last.filter(|last| ***last == *domain).cloned();
        let domain = shared.unwrap_or_else(|| Arc::new(domain.clone()));
        self.changes.push_back((id, domain));
        self.end.next += 1;
    }

    fn read(&self, cursor: Option<Cursor>, scope: &DomainScope) -> Changes {
        let (end, first) = (self.end, self.end.next - self.changes.len() as u64);
        let known = cursor.filter(|c| c.list == end.list && (first..=end.next).contains(&c.next));
        let sandboxes = known.map(|cursor| {
            let changes = self.changes.range((cursor.next - first) as usize..);
            let numbered = changes.zip(cursor.next + 1..);
            let visible = numbered.filter(|((_, domain), _)| scope.includes(domain));
            Vec::from_iter(visible.map(|((id, _), next)| (*id, Cursor { next, ..end })))
        });
        Changes { sandboxes, end }
    }
}

/// The effect of one write on the list of its shard.
pub(crate) enum Noted {
    Change(GroupId, SandboxId, DomainId, Option<Version>),
    /// The shard's state is replaced as a whole.
    Gap(GroupId),
}

/// The lists of those shards for whose changes any client has asked this node.
#[derive(Clone, Default)]
pub(crate) struct SandboxChanges(Arc<Mutex<HashMap<GroupId, ChangeList>>>);

impl SandboxChanges {
    /// Finds the changes in a batch. Call it before the batch is written: only the old row tells
    /// the domain of a removed sandbox.
    pub(crate) fn find_in(db: &Db, ops: &[DiskOp]) -> Vec<Noted> {
        ops.iter().filter_map(|op| examine_op(db, op)).collect()
    }

    /// Call it after the batch is written, and before any reader is told so.
    pub(crate) fn add(&self, noted: Vec<Noted>) {
        for one in noted {
            let mut lists = self.0.lock();
            match one {
                Noted::Gap(group) => drop(lists.remove(&group)),
                Noted::Change(group, id, domain, version) => {
                    if let Some(list) = lists.get_mut(&group) {
                        list.add(id, &domain, version);
                    }
                }
            }
        }
    }

    pub(crate) fn read(
        &self,
        group: GroupId,
        from: Option<Cursor>,
        scope: &DomainScope,
    ) -> Changes {
        let mut lists = self.0.lock();
        let list = lists.entry(group).or_insert_with(ChangeList::new);
        list.read(from, scope)
    }
}

/// A sandbox without an old row was created in the same batch, and is noted for that reason.
fn examine_op(db: &Db, op: &DiskOp) -> Option<Noted> {
    let (group, key, value) = match op {
        DiskOp::Install { group } | DiskOp::Destroy { group } => return Some(Noted::Gap(*group)),
        DiskOp::State { group, write } => match write {
            Write::Put { key, value } => (*group, key, Some(value)),
            Write::Delete { key } => (*group, key, None),
            Write::DeletePrefix { .. } => return None,
        },
        _ => return None,
    };
    let (table, id) = key.split_first()?;
    let id = SandboxId(id.try_into().ok()?);
    let is_state = *table == Table::Sandbox as u8;
    if let Some(row) = value.filter(|_| is_state) {
        let state = SandboxState::decode(row).ok()?;
        let version = (state.epoch, state.meta_version, state.last_turn.0 > 0);
        return Some(Noted::Change(group, id, state.domain, Some(version)));
    }
    if !is_state && *table != Table::Labels as u8 {
        return None;
    }
    let row = db.get_state(group, &keys::sandbox(&id)).ok()??;
    let domain = SandboxState::decode(&row).ok()?.domain;
    Some(Noted::Change(group, id, domain, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_ids(list: &ChangeList, from: Cursor, scope: &DomainScope) -> Option<Vec<u8>> {
        let sandboxes = list.read(Some(from), scope).sandboxes?;
        Some(sandboxes.iter().map(|(id, _)| id.0[0]).collect())
    }

    #[test]
    fn turns_add_nothing_and_a_host_sees_only_its_domain() {
        let (mut list, own) = (ChangeList::new(), DomainId::default());
        let start = list.end;
        for version in [1, 1, 2] {
            list.add(SandboxId([1; 16]), &own, Some((Epoch(1), version, true)));
        }
        list.add(SandboxId([2; 16]), &"other".parse().unwrap(), None);
        assert_eq!(
            list_ids(&list, start, &DomainScope::All),
            Some(vec![1, 1, 2])
        );
        assert_eq!(
            list_ids(&list, start, &DomainScope::Only(own)),
            Some(vec![1, 1])
        );
        assert_eq!(list_ids(&list, list.end, &DomainScope::All), Some(vec![]));
    }

    #[test]
    fn cursor_that_is_too_old_or_of_another_list_meets_a_gap() {
        let mut list = ChangeList::new();
        let start = list.end;
        assert_eq!(
            list_ids(&list, ChangeList::new().end, &DomainScope::All),
            None
        );
        for _ in 0..CAPACITY {
            list.add(SandboxId([1; 16]), &DomainId::default(), None);
        }
        assert!(list_ids(&list, start, &DomainScope::All).is_some());
        list.add(SandboxId([1; 16]), &DomainId::default(), None);
        assert_eq!(list_ids(&list, start, &DomainScope::All), None);
        assert_eq!(Cursor::decode(&list.end.encode()), Some(list.end));
    }
}
