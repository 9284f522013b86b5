//! The inputs of retention: its rules, the labels of sandboxes, and checkpoints kept on request.

use tidepool_proto::api::retention::*;
use tidepool_proto::labels::Labels;
use tidepool_proto::teams::is_team_name;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId, TurnNo};
use tidepool_store_state_machine::retention::{
    MAX_LABEL, MAX_LABELS, MAX_RULES, RetentionRules, decode_labels, encode_labels,
};

use super::{Result, invalid};
use crate::client::Client;
use crate::error::ClientError;
use crate::records::SandboxRecord;

/// The shortest time after which a rule lets anything expire.
const MIN_EXPIRY_MS: u64 = 1000;

pub async fn list_rules(store: &Client) -> Result<RuleList> {
    let RetentionRules { version, rules } = fetch_rules(store).await?;
    Ok(RuleList {
        version,
        rules,
        expiring: None,
    })
}

/// Sets or removes the rule of one scope, and returns all rules.
pub async fn set_rule(store: &Client, request: &SetRule) -> Result<RuleList> {
    let mut all = change_rules(store, request).await?;
    drop_rules_of_deleted_sandboxes(store, &mut all).await?;
    if all.rules.len() > MAX_RULES {
        return Err(invalid(format!("a store has at most {MAX_RULES} rules")));
    }
    store.set_retention_rules(all.encode()).await?;
    list_rules(store).await
}

/// Nobody can name such a rule any more, and it would count against [`MAX_RULES`] for ever.
async fn drop_rules_of_deleted_sandboxes(store: &Client, all: &mut RetentionRules) -> Result<()> {
    for Rule { scope, .. } in all.rules.clone() {
        if let Scope::Sandbox(id) = scope
            && store.sandbox(id).await?.is_none()
        {
            all.set_rule(scope, None);
        }
    }
    Ok(())
}

/// Returns the rules as a request would leave them. Stores nothing.
pub(super) async fn change_rules(store: &Client, request: &SetRule) -> Result<RetentionRules> {
    if request.clear == request.keep.is_some() {
        return Err(invalid("a rule needs exactly one of `keep` and `clear`"));
    }
    check_automation(request)?;
    let SetRule {
        sandbox,
        label,
        team,
        domain,
        ..
    } = request.clone();
    let scope = match (sandbox, label, team, domain) {
        (None, None, None, None) => Scope::All,
        (Some(which), None, None, None) => Scope::Sandbox(find_sandbox(store, &which).await?.id),
        (None, Some(Label { key, value }), None, None) => {
            check_label(&key, &value)?;
            Scope::Label { key, value }
        }
        (None, None, Some(team), None) if is_team_name(&team) => Scope::Team(team),
        (None, None, Some(team), None) => {
            return Err(invalid(format!("\"{team:.80}\" cannot name a team")));
        }
        (None, None, None, Some(domain)) => Scope::Domain(domain),
        _ => {
            let text = "a rule has at most one of `sandbox`, `label`, `team` and `domain`";
            return Err(invalid(text));
        }
    };
    let mut all = fetch_rules(store).await?;
    match request.keep.clone() {
        Some(keep) => all.insert_rule(Rule {
            scope,
            keep,
            auto: request.auto,
            expire: request.expire,
        }),
        None => all.set_rule(scope, None),
    }
    Ok(all)
}

/// Checks the parts of a rule that let the store act by itself.
pub fn check_automation(request: &SetRule) -> Result<()> {
    let expire = &request.expire;
    if request.clear && (request.auto || !expire.is_never()) {
        return Err(invalid("`clear` goes with neither `auto` nor `expire`"));
    }
    if !request.auto && !expire.is_never() {
        return Err(invalid("only a rule with `auto` lets things expire"));
    }
    if expire
        .list_times()
        .iter()
        .any(|(_, ms)| (1..MIN_EXPIRY_MS).contains(ms))
    {
        return Err(invalid("the time until an expiry is at least 1s"));
    }
    let is_narrow = request.sandbox.is_some() || request.label.is_some() || request.team.is_some();
    if expire.images_ms > 0 && is_narrow {
        let text = "images expire only by a rule for all sandboxes or for a domain";
        return Err(invalid(text));
    }
    Ok(())
}

/// Gives a new sandbox its labels.
pub async fn label_new_sandbox(store: &Client, id: SandboxId, labels: &Labels) -> Result<()> {
    store.label_sandbox(id, encode_labels(labels)).await
}

/// Changes some labels of a sandbox, and returns all.
pub async fn set_labels(store: &Client, request: &SetLabels) -> Result<SandboxLabels> {
    let record = find_sandbox(store, &request.sandbox).await?;
    let mut labels = read_labels(&record)?;
    for (key, value) in &request.labels {
        check_label(key, value)?;
        if value.is_empty() {
            labels.remove(key);
        } else {
            labels.insert(key.clone(), value.clone());
        }
    }
    if labels.len() > MAX_LABELS {
        return Err(invalid(format!(
            "a sandbox has at most {MAX_LABELS} labels"
        )));
    }
    store
        .label_sandbox(record.id, encode_labels(&labels))
        .await?;
    Ok(SandboxLabels {
        sandbox: record.name,
        labels,
    })
}

pub async fn keep_checkpoint(store: &Client, request: &KeepCheckpoint) -> Result<KeptCheckpoint> {
    let sandbox = find_sandbox(store, &request.sandbox).await?.id;
    let checkpoint = find_checkpoint(store, sandbox, &request.checkpoint).await?;
    let kept = request.kept;
    store.keep_checkpoint(sandbox, checkpoint, kept).await?;
    Ok(KeptCheckpoint { checkpoint, kept })
}

pub async fn fetch_rules(store: &Client) -> Result<RetentionRules> {
    let bytes = store.retention_rules().await?;
    if bytes.is_empty() {
        return Ok(RetentionRules::default());
    }
    RetentionRules::decode(&bytes).map_err(|e| ClientError::new(ErrorKind::Corruption, e.0))
}

pub fn read_labels(record: &SandboxRecord) -> Result<Labels> {
    decode_labels(&record.labels).map_err(|e| ClientError::new(ErrorKind::Corruption, e.0))
}

fn check_label(key: &str, value: &str) -> Result<()> {
    if key.is_empty() || key.len().max(value.len()) > MAX_LABEL {
        return Err(invalid(format!(
            "a label has a key of 1 to {MAX_LABEL} bytes and a value of at most {MAX_LABEL}"
        )));
    }
    Ok(())
}

async fn find_sandbox(store: &Client, which: &str) -> Result<SandboxRecord> {
    let id: Option<SandboxId> = which.parse().ok();
    let mut all = store.sandboxes().await?.into_iter();
    all.find(|s| s.name == which || Some(s.id) == id)
        .ok_or_else(|| describe_absence("sandbox", which))
}

async fn find_checkpoint(store: &Client, sandbox: SandboxId, which: &str) -> Result<CheckpointId> {
    if let Some(turn) = which.strip_prefix('@') {
        let turn = turn.parse().map(TurnNo);
        let turn = turn.map_err(|_| invalid(format!("{which:?} is not a turn such as @3")))?;
        return find_checkpoint_of_turn(store, sandbox, turn).await;
    }
    let which = &which.to_ascii_lowercase();
    let all = store.manifests(sandbox).await?.into_iter();
    let mut fitting = all
        .map(|(_, id, _)| id)
        .filter(|id| id.to_string().starts_with(which));
    match (fitting.next(), fitting.next()) {
        (Some(id), None) => Ok(id),
        (None, _) => Err(describe_absence("checkpoint", which)),
        (Some(_), Some(_)) => Err(invalid(format!(
            "{which} matches more than one checkpoint; give more digits"
        ))),
    }
}

/// Finds the checkpoint with the state after a turn, as far as that needs no domain key.
async fn find_checkpoint_of_turn(
    store: &Client,
    sandbox: SandboxId,
    turn: TurnNo,
) -> Result<CheckpointId> {
    let all = store.manifests(sandbox).await?;
    if let Some((_, id, _)) = all.iter().find(|(made_in, ..)| *made_in == turn) {
        return Ok(*id);
    }
    let Some(stored) = store.turn_by_number(sandbox, turn).await? else {
        return Err(describe_absence("turn", &turn.to_string()));
    };
    // Only the sealed part of a record tells whether the turn's checkpoint follows in the next one.
    match TurnRecord::decode(&stored) {
        Ok(record) if record.rerun().is_none() => Ok(record.checkpoint),
        _ => Err(invalid(format!(
            "turn {turn} has no checkpoint of its own, and only a host of its domain can tell \
             which one it means; `tidepool checkpoint show SANDBOX @{turn}` prints the id"
        ))),
    }
}

fn describe_absence(kind: &str, which: &str) -> ClientError {
    ClientError::new(ErrorKind::NotFound, format!("there is no {kind} {which}"))
}
