//! Lets turns, resting sandboxes and tombstones expire, in the shards that this node leads.
//!
//! [`Ages`] and [`Rest`] decide, with the agreed time. Each command names the state on which it was decided, so a shard refuses it if
//! labels or checkpoints have changed meanwhile.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{GcRound, GroupId, SandboxId, TurnNo};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_client::operator::retention::fetch_rules;
use tidepool_store_state_machine::agreed_time::AgreedTime;
use tidepool_store_state_machine::expiry::{Ages, is_turn_needed};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::rest::Rest;
use tidepool_store_state_machine::retention::{RetentionRules, SandboxHistory, decode_labels};
use tidepool_store_state_machine::rule_changes::RuleChanges;
use tidepool_store_state_machine::{KvRead, Reply, SandboxState, Tombstone, gc, op};

use super::group::{Failures, LocalGroup, leads_group, load_local_rules, skip_outdated};
use crate::context::NodeContext;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(2);
/// A pause is at least this many times as long as the pass before it.
const PAUSE_FACTOR: u32 = 20;
/// The most rows that are read, or deleted, together.
const PAGE: usize = 256;

/// The turns of a sandbox up to `last` are old enough, as long as its count of edits stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OldTurns {
    last: TurnNo,
    edits: u64,
}

/// The work that is due for one sandbox.
enum Step {
    MarkTurn,
    ExpireTurns(OldTurns),
    /// Begins the time of a resting sandbox whose last use has no time.
    MarkUse,
    ExpireSandbox {
        edits: u64,
        rest: Rest,
    },
}

/// The facts outside a shard on which its steps rest.
struct Basis {
    rules: RetentionRules,
    changes: RuleChanges,
    time: AgreedTime,
}

/// The expiries that are complete. They are not searched again.
#[derive(Default)]
struct Completed {
    turns: HashMap<SandboxId, OldTurns>,
    /// For each shard, the round before which no tombstone is left.
    tombstones: HashMap<GroupId, u64>,
}

pub(super) struct Expirer {
    context: Arc<NodeContext>,
    tombstone_ms: u64,
    failures: Failures,
}

impl Expirer {
    pub(super) fn new(context: Arc<NodeContext>, keep_tombstones: Duration) -> Self {
        Self {
            context,
            tombstone_ms: keep_tombstones.as_millis() as u64,
            failures: Failures::default(),
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut completed, mut pause) = (Completed::default(), INTERVAL);
        loop {
            tokio::time::sleep(pause).await;
            let began = Instant::now();
            let result = self.run_pass(&mut completed).await;
            let budget = result.as_ref().map(|()| began.elapsed() * PAUSE_FACTOR);
            pause = budget.unwrap_or_default().max(INTERVAL);
            self.failures.note_result("the expiry of records", result);
        }
    }

    pub(super) fn read_failure(&self) -> Option<String> {
        self.failures.read_lasting()
    }

    async fn run_pass(&self, completed: &mut Completed) -> Result<(), RequestError> {
        let context = &self.context;
        let rules = context.run_blocking(load_local_rules).await?;
        let mut expiries = rules.rules.iter().map(|rule| rule.expire);
        let has_rule = expiries.any(|expire| expire.turns_ms > 0 || expire.removes_sandboxes());
        let earlier = std::mem::take(&mut completed.turns);
        let groups: Vec<GroupId> = context.shard_map.shard_groups().collect();
        let mut result = Ok(());
        // A failure in one shard does not hold up the others.
        for group in groups.into_iter().filter(|g| leads_group(context, *g)) {
            result = result.and(self.expire_tombstones(group, completed).await);
            if has_rule {
                result = result.and(self.expire_in_shard(group, &earlier, completed).await);
            }
        }
        result
    }

    async fn expire_in_shard(
        &self,
        group: GroupId,
        earlier: &HashMap<SandboxId, OldTurns>,
        completed: &mut Completed,
    ) -> Result<(), RequestError> {
        let context = &self.context;
        let mut after = Some(Vec::new());
        while let Some(from) = after {
            // This node's replica of the rules may be behind. Their changes are read after them.
            let rules = fetch_rules(&context.client).await?;
            let changes = context.client.read_rule_changes().await?;
            let Some(time) = context.time.read() else {
                break;
            };
            let basis = Basis {
                rules,
                changes,
                time,
            };
            let plan = move |c: &NodeContext| plan_page(&LocalGroup(c, group), &basis, &from);
            let page = context.read_group(group, plan).await?;
            for (id, step) in page.steps {
                match step {
                    Step::MarkTurn => {
                        let sandbox = Bytes::copy_from_slice(&id.0);
                        let mark = op::Op::MarkTurn(op::MarkTurn { sandbox });
                        skip_outdated(context.propose_deleting(group, mark).await)?;
                    }
                    Step::ExpireTurns(old) => {
                        if earlier.get(&id) != Some(&old) {
                            skip_outdated(self.expire_turns(group, id, old).await)?;
                        }
                        completed.turns.insert(id, old);
                    }
                    Step::MarkUse => {
                        let sandbox = Bytes::copy_from_slice(&id.0);
                        let mark = op::Op::MarkUse(op::MarkUse {
                            sandbox,
                            lasts_ms: 0,
                        });
                        skip_outdated(context.propose_deleting(group, mark).await)?;
                    }
                    Step::ExpireSandbox { edits, rest } => {
                        skip_outdated(self.expire_sandbox(group, id, edits, rest).await)?;
                    }
                }
            }
            after = page.last;
        }
        Ok(())
    }

    async fn expire_turns(
        &self,
        group: GroupId,
        id: SandboxId,
        old: OldTurns,
    ) -> Result<(), RequestError> {
        let mut after = Some(Vec::new());
        while let Some(from) = after {
            let find = move |c: &NodeContext| find_turns(&LocalGroup(c, group), id, old, &from);
            let (turns, last) = self.context.run_blocking(find).await?;
            if !turns.is_empty() {
                let expire = op::Op::ExpireTurns(op::ExpireTurns {
                    sandbox: Bytes::copy_from_slice(&id.0),
                    edits: old.edits,
                    turns,
                });
                self.context.propose_deleting(group, expire).await?;
            }
            after = last;
        }
        Ok(())
    }

    async fn expire_sandbox(
        &self,
        group: GroupId,
        sandbox: SandboxId,
        edits: u64,
        rest: Rest,
    ) -> Result<(), RequestError> {
        let id = Bytes::copy_from_slice(&sandbox.0);
        let expire = op::ExpireSandbox {
            sandbox: id.clone(),
            edits,
            stopped_ms: rest.since_ms.unwrap_or(0),
        };
        let (expire, kind) = match rest.kind {
            UsageKind::Stopped => (op::Op::ExpireSandbox(expire), "stopped sandbox"),
            UsageKind::Sleeping => (op::Op::ExpireIdle(expire), "sleeping sandbox"),
            UsageKind::Snapshots => (op::Op::ExpireIdle(expire), "unused snapshot"),
            _ => (op::Op::ExpireIdle(expire), "unused template or build"),
        };
        let read = move |c: &NodeContext| Ok(LocalGroup(c, group).get(&keys::sandbox(&sandbox))?);
        let Some(row) = self.context.run_blocking(read).await? else {
            return Ok(());
        };
        let domain = SandboxState::decode(&row)?.domain;
        if let Reply::Removed { name } = self.context.propose_deleting(group, expire).await? {
            tracing::info!(sandbox = name, "the {kind} has expired");
            let message = format!("a retention rule removed the {kind} {name}");
            let event = NewEvent::new("sandbox.expired", message).about(&name, sandbox);
            self.context.log_event(&domain, event);
            let release = op::Op::ReleaseName(op::ReleaseName { name, id });
            self.context
                .propose_deleting(GroupId::META, release)
                .await?;
        }
        Ok(())
    }

    async fn expire_tombstones(
        &self,
        group: GroupId,
        completed: &mut Completed,
    ) -> Result<(), RequestError> {
        let (context, lifetime_ms) = (&self.context, self.tombstone_ms);
        let read = move |c: &NodeContext| {
            let shard = LocalGroup(c, group);
            Ok((
                gc::load_gc_state(&shard)?,
                Ages::load(&shard, &keys::round_ages())?,
            ))
        };
        let (gc, ages) = context.run_blocking(read).await?;
        let Some(time) = context.time.read() else {
            return Ok(());
        };
        // Before the first collection, no tombstone is older than the fence.
        if gc.round > GcRound::FIRST && ages.needs_mark(gc.round.0, lifetime_ms, time.latest_ms) {
            let mark = op::Op::MarkRound(op::MarkRound {});
            context.propose_deleting(group, mark).await?;
        }
        let expired = ages.find_expired_count(lifetime_ms, time.find_now_ms(lifetime_ms));
        let before_round = expired.unwrap_or(0).min(gc.fence.0);
        if before_round <= completed.tombstones.get(&group).copied().unwrap_or(0) {
            return Ok(());
        }
        let mut after = Some(Vec::new());
        while let Some(from) = after {
            let prefix = keys::table(Table::Tombstone);
            let read = move |c: &NodeContext| LocalGroup(c, group).read_page(&prefix, &from, PAGE);
            let page = context.run_blocking(read).await?;
            after = page.last().map(|(id, _)| id.clone());
            let is_old =
                |row: &[u8]| Tombstone::decode(row).is_ok_and(|t| t.removed.0 < before_round);
            let old = page.into_iter().filter(|(_, row)| is_old(row));
            let sandboxes: Bytes = old.flat_map(|(id, _)| id).collect();
            if !sandboxes.is_empty() {
                let expire = op::Op::ExpireTombstones(op::ExpireTombstones {
                    sandboxes,
                    before_round,
                });
                context.propose_deleting(group, expire).await?;
            }
        }
        completed.tombstones.insert(group, before_round);
        Ok(())
    }
}

/// The steps for a page of sandboxes.
struct PlannedPage {
    steps: Vec<(SandboxId, Step)>,
    /// The id of the last sandbox; `None` if the page is empty.
    last: Option<Vec<u8>>,
}

fn plan_page(
    shard: &LocalGroup<'_>,
    basis: &Basis,
    after: &[u8],
) -> Result<PlannedPage, RequestError> {
    let rows = shard.read_page(&keys::table(Table::Sandbox), after, PAGE)?;
    let mut steps = Vec::new();
    for (key, row) in &rows {
        if let Ok(id) = key[..].try_into().map(SandboxId) {
            let planned = plan_sandbox(shard, basis, id, &SandboxState::decode(row)?)?;
            steps.extend(planned.into_iter().map(|step| (id, step)));
        }
    }
    let last = rows.last().map(|(key, _)| key.clone());
    Ok(PlannedPage { steps, last })
}

/// Loads the parts of a sandbox that select its rule.
pub(crate) fn load_scopes(
    shard: &dyn KvRead,
    id: SandboxId,
    sandbox: &SandboxState,
) -> Result<SandboxHistory, RequestError> {
    Ok(SandboxHistory {
        id,
        name: sandbox.name.clone(),
        domain: Some(sandbox.domain.clone()),
        labels: decode_labels(&shard.get(&keys::labels(&id))?.unwrap_or_default())?,
        changes: sandbox.changes,
        head: sandbox.head,
        checkpoints: Vec::new(),
    })
}

/// `sandbox` is read before the other rows, so that its count of edits covers them.
fn plan_sandbox(
    shard: &LocalGroup<'_>,
    basis: &Basis,
    id: SandboxId,
    sandbox: &SandboxState,
) -> Result<Vec<Step>, RequestError> {
    let (history, time) = (load_scopes(shard, id, sandbox)?, &basis.time);
    let rule = basis.rules.find_rule(&history);
    let expire = rule.map(|rule| rule.expire).unwrap_or_default();
    let ages = Ages::load(shard, &keys::sandbox_ages(&id))?;
    let edits = sandbox.count_edits();
    let mut steps = Vec::new();
    if expire.removes_sandboxes()
        && let Some(rest) = Rest::load(shard, &id, sandbox)?
    {
        let lifetimes = rest.find_lifetimes(&history, &basis.rules, &basis.changes);
        let wait_ms = lifetimes.find_wait_ms(rest.since_ms, time);
        let kept = keys::of_sandbox(Table::Keep, &id);
        if wait_ms == Some(0) && shard.read_page(&kept, &[], 1)?.is_empty() {
            return Ok(vec![Step::ExpireSandbox { edits, rest }]);
        }
        let lacks_mark = rest.since_ms.is_none() && wait_ms.is_some();
        steps.extend(lacks_mark.then_some(Step::MarkUse));
    }
    if expire.turns_ms > 0 && sandbox.turns > 0 {
        let needs_mark = ages.needs_mark(sandbox.last_turn.0, expire.turns_ms, time.latest_ms);
        steps.extend(needs_mark.then_some(Step::MarkTurn));
        let now_ms = time.find_now_ms(expire.turns_ms);
        let last = ages.find_expired_count(expire.turns_ms, now_ms).map(TurnNo);
        steps.extend(last.map(|last| Step::ExpireTurns(OldTurns { last, edits })));
    }
    Ok(steps)
}

/// Finds the turns of a page that may expire. Also returns its last key, if more may follow.
fn find_turns(
    shard: &LocalGroup<'_>,
    id: SandboxId,
    old: OldTurns,
    after: &[u8],
) -> Result<(Vec<u64>, Option<Vec<u8>>), RequestError> {
    let (mut turns, mut last) = (Vec::new(), None);
    let Some(sandbox) = shard.get(&keys::sandbox(&id))? else {
        return Ok((turns, None));
    };
    let sandbox = SandboxState::decode(&sandbox)?;
    for (key, record) in shard.read_page(&keys::of_sandbox(Table::Turn, &id), after, PAGE)? {
        let Some(turn) = keys::turn_of(&key).filter(|turn| *turn <= old.last) else {
            return Ok((turns, None));
        };
        // Hosts accept the unsealed turns of an old release only if all of them are there.
        if TurnRecord::is_sealed(&record) && !is_turn_needed(shard, &id, &sandbox, turn)? {
            turns.push(turn.0);
        }
        last = Some(key);
    }
    Ok((turns, last))
}
