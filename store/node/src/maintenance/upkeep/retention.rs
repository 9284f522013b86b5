//! Applies automatic rules to checkpoints and images, while this node leads the meta group.
//!
//! [`select_automatic_removals`] decides. A pass lists all sandboxes, and reads only the histories
//! that have changed since the last one. `collections` also makes a pass when space is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tidepool_proto::api::retention::{Keep, Scope, SetRule};
use tidepool_proto::{GroupId, SandboxId};
use tidepool_store_client::SandboxRecord;
use tidepool_store_client::operator::histories::{
    FetchedHistory, fetch_history, remove_while_unedited,
};
use tidepool_store_client::operator::retention::{fetch_rules, set_rule};
use tidepool_store_state_machine::op;
use tidepool_store_state_machine::retention::{RetentionRules, select_automatic_removals};
use tidepool_store_state_machine::rule_changes::RuleChanges;

use super::group::{Failures, leads_group, load_local_rules};
use super::images::{ImageUsers, expire_images};
use super::removal_tally::RemovalTally;
use crate::cluster_time::read_uptime_ms;
use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(2);
/// A pause is at least this many times as long as the pass before it.
const PAUSE_FACTOR: u32 = 20;
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// While space is plentiful, a checkpoint stays this long after its successor was made.
pub(super) const MIN_AGE_MS: u64 = 2000;

/// The histories of the last pass.
#[derive(Default)]
struct KnownHistories {
    /// The rules decide which histories are read whole.
    rules_version: u64,
    by_sandbox: BTreeMap<SandboxId, FetchedHistory>,
}

pub(super) struct Retainer {
    context: Arc<NodeContext>,
    /// The rule of the option `--retention`.
    configured: Option<SetRule>,
    /// Locked during a pass.
    known: tokio::sync::Mutex<KnownHistories>,
    /// A pass has removed something since `take_removals`.
    has_removed: AtomicBool,
    tally: RemovalTally,
    failures: Failures,
}

impl Retainer {
    pub(super) fn new(context: Arc<NodeContext>, configured: Option<SetRule>) -> Self {
        Self {
            context,
            configured,
            known: Default::default(),
            has_removed: AtomicBool::new(false),
            tally: RemovalTally::default(),
            failures: Failures::default(),
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let mut unset = self.configured.as_ref();
        loop {
            let began = Instant::now();
            let mut result = self.apply_rules(MIN_AGE_MS).await;
            let pause = (began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, LONGEST_PAUSE);
            // A pass that fails has usually waited for a node, and has cost little.
            let pause = if result.is_ok() { pause } else { INTERVAL };
            if let Some(rule) = unset {
                let set = self.set_configured_rule(rule).await;
                unset = unset.filter(|_| set.is_err());
                result = result.and(set.map_err(|e| e.about("the option --retention")));
            }
            self.tally.log_due(&self.context);
            self.failures.note_result("automatic retention", result);
            tokio::time::sleep(pause).await;
        }
    }

    pub(super) fn read_failure(&self) -> Option<String> {
        self.failures.read_lasting()
    }

    /// Returns whether anything was removed since the last call.
    pub(super) fn take_removals(&self) -> bool {
        self.has_removed.swap(false, Relaxed)
    }

    async fn set_configured_rule(&self, wanted: &SetRule) -> Result<(), RequestError> {
        let client = &self.context.client;
        // A change of the rules would void the plans of operators.
        let is_set = fetch_rules(client).await?.rules.iter().any(|rule| {
            let limits = (Some(&rule.keep), rule.expire);
            rule.scope == Scope::All && rule.auto && limits == (wanted.keep.as_ref(), wanted.expire)
        });
        if !is_set {
            set_rule(client, wanted).await?;
            tracing::info!("set the retention rule of the option --retention");
        }
        Ok(())
    }

    /// Makes one pass. Does nothing unless this node leads the meta group.
    pub(super) async fn apply_rules(&self, min_age_ms: u64) -> Result<(), RequestError> {
        let context = &self.context;
        let mut known = self.known.lock().await;
        if !leads_group(context, GroupId::META) {
            *known = KnownHistories::default();
            return Ok(());
        }
        self.stamp_rule_changes().await?;
        let listed_ms = read_uptime_ms();
        let mut rules = context.run_blocking(load_local_rules).await?;
        if rules.has_automatic() {
            rules = context.read_group(GroupId::META, load_local_rules).await?;
            self.update_histories(&mut known, &rules).await?;
            self.remove_checkpoints(&known, &rules, min_age_ms).await?;
        } else {
            *known = KnownHistories::default();
        }
        let users = ImageUsers::collect(context, listed_ms, known.by_sandbox.values());
        if expire_images(context, rules, users).await? {
            self.has_removed.store(true, Relaxed);
        }
        Ok(())
    }

    /// Begins the pause of the changes that were made while the clocks did not agree.
    async fn stamp_rule_changes(&self) -> Result<(), RequestError> {
        let context = &self.context;
        let load = |context: &NodeContext| Ok(RuleChanges::load(&context.meta())?);
        if let Some(now_ms) = context.time.read_stamp_ms()
            && context.run_blocking(load).await?.lacks_time(now_ms)
        {
            let mark = op::Op::MarkRules(op::MarkRules {});
            context.propose_deleting(GroupId::META, mark).await?;
        }
        Ok(())
    }

    async fn update_histories(
        &self,
        known: &mut KnownHistories,
        rules: &RetentionRules,
    ) -> Result<(), RequestError> {
        if std::mem::replace(&mut known.rules_version, rules.version) != rules.version {
            known.by_sandbox.clear();
        }
        let records = self.context.client.sandboxes().await?;
        let ids: BTreeSet<SandboxId> = records.iter().map(|record| record.id).collect();
        known.by_sandbox.retain(|id, _| ids.contains(id));
        for record in &records {
            let old = known.by_sandbox.get(&record.id);
            if old.is_none_or(|old| old.history.changes != record.changes) {
                let history = self.fetch_needed_history(record, rules).await?;
                known.by_sandbox.insert(record.id, history);
            }
        }
        Ok(())
    }

    /// Reads a whole history if its rule is automatic. Of others, reads the first checkpoint.
    async fn fetch_needed_history(
        &self,
        record: &SandboxRecord,
        rules: &RetentionRules,
    ) -> Result<FetchedHistory, RequestError> {
        let client = &self.context.client;
        let start = fetch_history(client, record, 1).await?;
        let rule = rules.find_rule(&start.history);
        if rule.is_some_and(|rule| rule.auto && rule.keep.last != Keep::ALL) {
            return Ok(fetch_history(client, record, u32::MAX).await?);
        }
        Ok(start)
    }

    async fn remove_checkpoints(
        &self,
        known: &KnownHistories,
        rules: &RetentionRules,
        min_age_ms: u64,
    ) -> Result<(), RequestError> {
        let context = &self.context;
        let fetched = known.by_sandbox.values();
        let histories: Vec<_> = fetched.clone().map(|f| f.history.clone()).collect();
        // Without an agreed time, each checkpoint counts as young enough for `--keep-within`.
        let longest_ms = rules.rules.iter().map(|rule| rule.keep.within_ms).max();
        let now_ms = match (context.time.read(), longest_ms.unwrap_or(0)) {
            (_, 0) => now_ms(),
            (Some(time), longest_ms) => time.find_now_ms(longest_ms),
            (None, _) => 0,
        };
        let removals = select_automatic_removals(rules, &histories, now_ms, min_age_ms);
        for (FetchedHistory { history, turns, .. }, due) in fetched.zip(removals) {
            if due.is_empty() {
                continue;
            }
            // A pass over many sandboxes takes long, and must end when its rules are changed.
            let present = context.read_group(GroupId::META, load_local_rules).await?;
            if present.version != rules.version {
                break;
            }
            let removed = remove_while_unedited(&context.client, history, *turns, &due).await?;
            tracing::debug!(sandbox = history.name, removed, "applied a retention rule");
            self.has_removed.fetch_or(removed > 0, Relaxed);
            self.tally
                .add(history.domain.as_ref(), history.id, removed as u64);
        }
        Ok(())
    }
}
