//! Automatic retention, with the decisions of a store node's `upkeep`, and an operator who changes
//! its inputs meanwhile.
//!
//! A retainer may stall between its decision and its commands, and two run at once, as after a
//! change of leader.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidepool_proto::wire::request;
use tidepool_proto::{GroupId, SandboxId};
use tidepool_store_state_machine::retention::{
    Checkpoint, Expiry, Keep, RetentionRules, Rule, SandboxHistory, Scope, decode_labels,
    encode_labels, select_automatic_removals,
};
use tidepool_store_state_machine::{Reply, op};

use super::{SimClient, Task};
use crate::checker::retention::{EXEMPT_LABEL, KEEP_LAST};
use crate::messages::{Answer, History, Query, RequestError, RequestResult};
use crate::node::WORLD_START_MS;

const EXPIRY: Expiry = Expiry {
    turns_ms: 1000,
    stopped_ms: 1000,
    images_ms: 0,
    sleeping_ms: 0,
    snapshots_ms: 0,
    templates_ms: 0,
};

/// Runs until the world stops its clients.
pub(crate) fn retainer(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(100, 1000).await;
            if client.retain_one_sandbox().await.is_ok() {
                client.count_finished_operation();
            }
        }
    })
}

/// Runs until the world stops its clients.
pub(crate) fn labeller(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(200, 2000).await;
            let _ = client.label_or_stop_sandbox().await;
        }
    })
}

/// Builds an automatic rule for all sandboxes, and one that exempts labelled ones.
fn build_rules() -> RetentionRules {
    let mut rules = RetentionRules::default();
    rules.insert_rule(Rule {
        scope: Scope::All,
        keep: Keep {
            last: KEEP_LAST,
            ..Keep::default()
        },
        auto: true,
        expire: EXPIRY,
    });
    let (key, value) = (EXEMPT_LABEL.into(), String::new());
    rules.set_rule(Scope::Label { key, value }, Some(Keep::default()));
    rules
}

fn convert_history(id: SandboxId, read: &History) -> RequestResult<SandboxHistory> {
    let checkpoints = read.checkpoints.iter().map(|(turn, id)| Checkpoint {
        id: *id,
        turn: *turn,
        created_ms: 0,
        parent: None,
        kept_on_request: read.kept.contains(id),
    });
    Ok(SandboxHistory {
        id,
        name: read.sandbox.name.clone(),
        domain: None,
        labels: decode_labels(&read.labels).map_err(|_| RequestError::Unreadable)?,
        changes: read.sandbox.changes,
        head: read.sandbox.head,
        checkpoints: checkpoints.collect(),
    })
}

/// Decides on the commands for one sandbox.
fn plan_commands(id: SandboxId, read: &History, now_ms: u64) -> RequestResult<Vec<op::Op>> {
    let (rules, history) = (build_rules(), convert_history(id, read)?);
    let (state, ages) = (&read.sandbox, &read.ages);
    let (sandbox, edits) = (|| Bytes::copy_from_slice(&id.0), state.count_edits());
    if !rules.find_rule(&history).is_some_and(|rule| rule.auto) {
        return Ok(Vec::new());
    }
    if let Some(stopped_ms) = ages.find_stop_time(state)
        && now_ms.saturating_sub(stopped_ms) >= EXPIRY.stopped_ms
        && read.kept.is_empty()
    {
        return Ok(vec![op::Op::ExpireSandbox(op::ExpireSandbox {
            sandbox: sandbox(),
            edits,
            stopped_ms,
        })]);
    }
    let mut commands = Vec::new();
    if let Some(last) = ages.find_expired_count(EXPIRY.turns_ms, now_ms) {
        // All old turns are named: the command spares those that are needed.
        commands.push(op::Op::ExpireTurns(op::ExpireTurns {
            sandbox: sandbox(),
            edits,
            turns: (0..=last).collect(),
        }));
    }
    if ages.needs_mark(state.last_turn.0, EXPIRY.turns_ms, now_ms) {
        commands.push(op::Op::MarkTurn(op::MarkTurn { sandbox: sandbox() }));
    }
    let due = select_automatic_removals(&rules, &[history], now_ms, 0).concat();
    if !due.is_empty() {
        commands.push(op::Op::RemoveCheckpoints(request::RemoveCheckpoints {
            sandbox: sandbox(),
            changes: state.changes,
            checkpoints: due.iter().flat_map(|c| c.0).collect(),
            turns: Some(state.turns),
        }));
    }
    Ok(commands)
}

impl SimClient {
    async fn read_any_history(&self) -> RequestResult<Option<(SandboxId, History)>> {
        let sandboxes = self.env.directory.borrow().sandboxes.clone();
        let Some(id) = self.pick(&sandboxes) else {
            return Ok(None);
        };
        match self.read(self.group_of(&id), Query::History(id)).await? {
            Answer::History(history) => Ok(history.map(|history| (id, *history))),
            _ => Err(RequestError::Conflict),
        }
    }

    async fn retain_one_sandbox(&self) -> RequestResult<()> {
        let Some((id, history)) = self.read_any_history().await? else {
            return Ok(());
        };
        let now_ms = WORLD_START_MS + self.env.now_us.get() / 1000;
        let commands = plan_commands(id, &history, now_ms)?;
        if !commands.is_empty() && self.chance(50) {
            self.pause(100, 4000).await;
        }
        for command in commands {
            if let Reply::Removed { name } = self.propose(self.group_of(&id), command).await? {
                self.env.forget_sandbox(id);
                let id = Bytes::copy_from_slice(&id.0);
                let release = op::Op::ReleaseName(op::ReleaseName { name, id });
                self.propose(GroupId::META, release).await?;
            }
        }
        Ok(())
    }

    async fn label_or_stop_sandbox(&self) -> RequestResult<()> {
        let Some((id, history)) = self.read_any_history().await? else {
            return Ok(());
        };
        let sandbox = Bytes::copy_from_slice(&id.0);
        let command = if self.chance(25) {
            let epoch = history.sandbox.epoch.0;
            op::Op::MarkStopped(request::MarkStopped { sandbox, epoch })
        } else {
            let exempt = self
                .chance(40)
                .then(|| (EXEMPT_LABEL.into(), String::new()));
            let labels = encode_labels(&BTreeMap::from_iter(exempt)).into();
            op::Op::LabelSandbox(request::LabelSandbox { sandbox, labels })
        };
        self.propose(self.group_of(&id), command).await.map(drop)
    }
}
