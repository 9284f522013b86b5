//! The inputs of retention: its rules, the labels of sandboxes, and checkpoints kept on request.

use std::collections::BTreeMap;

use tidepool_proto::api::retention::*;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId};
use tidepool_store_state_machine::retention::{
    MAX_LABEL, MAX_LABELS, MAX_RULES, RetentionRules, decode_labels, encode_labels,
};

use super::{Result, invalid};
use crate::client::Client;
use crate::error::ClientError;
use crate::records::SandboxRecord;

pub async fn list_rules(store: &Client) -> Result<RuleList> {
    let RetentionRules { version, rules } = fetch_rules(store).await?;
    Ok(RuleList { version, rules })
}

/// Sets or removes the rule of one scope, and returns all rules.
pub async fn set_rule(store: &Client, request: &SetRule) -> Result<RuleList> {
    if request.clear == request.keep.is_some() {
        return Err(invalid("a rule needs exactly one of `keep` and `clear`"));
    }
    let scope = match (&request.sandbox, &request.label, &request.domain) {
        (None, None, None) => Scope::All,
        (Some(which), None, None) => Scope::Sandbox(find_sandbox(store, which).await?.id),
        (None, Some(Label { key, value }), None) => {
            check_label(key, value)?;
            let (key, value) = (key.clone(), value.clone());
            Scope::Label { key, value }
        }
        (None, None, Some(domain)) => Scope::Domain(domain.clone()),
        _ => {
            let text = "a rule has at most one of `sandbox`, `label` and `domain`";
            return Err(invalid(text));
        }
    };
    let mut all = fetch_rules(store).await?;
    all.set_rule(scope, request.keep.clone());
    if all.rules.len() > MAX_RULES {
        return Err(invalid(format!("a store has at most {MAX_RULES} rules")));
    }
    store.set_retention_rules(all.encode()).await?;
    list_rules(store).await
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

pub(super) async fn fetch_rules(store: &Client) -> Result<RetentionRules> {
    let bytes = store.retention_rules().await?;
    if bytes.is_empty() {
        return Ok(RetentionRules::default());
    }
    RetentionRules::decode(&bytes).map_err(|e| ClientError::new(ErrorKind::Corruption, e.0))
}

pub(super) fn read_labels(record: &SandboxRecord) -> Result<BTreeMap<String, String>> {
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

fn describe_absence(kind: &str, which: &str) -> ClientError {
    ClientError::new(ErrorKind::NotFound, format!("there is no {kind} {which}"))
}
