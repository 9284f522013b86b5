//! `tidepool retention plan` and `apply`: shows a plan, writes it to a file, and applies that file.

use std::path::Path;

use tidepool_basics::text_file::read_text;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::retention::{Reason, RetentionPlan, Scope};

use crate::failure::Failure;
use crate::human;
use crate::store::Store;
use crate::ui::{Ui, left, table};

pub(super) fn write_plan(path: &Path, plan: &RetentionPlan) -> Result<(), Failure> {
    let json = serde_json::to_vec_pretty(plan)
        .map_err(|e| Failure::failed(format!("cannot write the plan as JSON: {e}")))?;
    std::fs::write(path, json)
        .map_err(|e| Failure::failed(format!("cannot write {}: {e}", path.display())))
}

pub(super) fn describe_plan(plan: &RetentionPlan) -> String {
    let columns = [
        left("SANDBOX"),
        left("TURN"),
        left("CHECKPOINT"),
        left("CREATED"),
        left("FATE"),
        left("WHY"),
    ];
    let rows = plan.sandboxes.iter().flat_map(|s| {
        s.decisions.iter().map(|d| {
            vec![
                human::escape(&s.name),
                d.turn.to_string(),
                d.checkpoint.short(),
                human::time(d.created_ms),
                if d.remove { "goes" } else { "stays" }.to_owned(),
                format_reason(&d.reason),
            ]
        })
    });
    let space = match plan.bytes_back {
        0 => "that frees little or no space".to_owned(),
        bytes => format!(
            "the next garbage collection then frees about {}",
            human::size(bytes)
        ),
    };
    format!(
        "{}\nthe plan removes {} of {}; {space}",
        table(&columns, rows.collect()),
        plan.removes,
        human::count(plan.removes + plan.keeps, "checkpoint", "checkpoints"),
    )
}

pub(super) fn format_scope(scope: &Scope) -> String {
    match scope {
        Scope::All => "all".to_owned(),
        Scope::Domain(domain) => format!("domain {domain}"),
        Scope::Team(team) => format!("team {}", human::escape(team)),
        Scope::Label { key, value } => {
            format!("label {}={}", human::escape(key), human::escape(value))
        }
        Scope::Sandbox(id) => format!("sandbox {}", id.short()),
    }
}

/// Names a scope within a sentence.
pub(super) fn name_scope(scope: &Scope) -> String {
    match scope {
        Scope::All => "all sandboxes".to_owned(),
        scope => format_scope(scope),
    }
}

fn format_reason(reason: &Reason) -> String {
    match reason {
        Reason::Head => "the sandbox's current checkpoint".to_owned(),
        Reason::KeptOnRequest => "kept on request".to_owned(),
        Reason::ForkOrigin(fork) => format!("sandbox {} was forked from it", fork.short()),
        Reason::NoRule => "no rule applies to the sandbox".to_owned(),
        Reason::Last => "among the newest".to_owned(),
        Reason::Within => "young enough".to_owned(),
        Reason::Hourly => "the newest of its hour".to_owned(),
        Reason::Daily => "the newest of its day".to_owned(),
        Reason::Weekly => "the newest of its week".to_owned(),
        Reason::NotKeptByRule(by) => format!("the rule for {} does not keep it", name_scope(by)),
    }
}

pub(super) fn read_plan(path: &Path) -> Result<RetentionPlan, Failure> {
    let text = std::fs::File::open(path)
        .and_then(|file| read_text(file, u64::MAX))
        .map_err(|e| Failure::usage(format!("cannot read the plan {}: {e}", path.display())))?;
    serde_json::from_str(&text)
        .map_err(|e| Failure::usage(format!("{} is not a retention plan: {e}", path.display())))
}

pub(super) async fn apply_plan(store: &Store, plan: &RetentionPlan, ui: Ui) -> Result<(), Failure> {
    let done = store.apply_plan(plan).await.map_err(|e| match e.kind() {
        Some(ErrorKind::Conflict) => e.hint("make a new plan: tidepool retention plan --out FILE"),
        _ => e,
    })?;
    ui.print_result(&done, || {
        let mut lines = vec![format!(
            "removed {} of {}",
            human::count(done.removed, "checkpoint", "checkpoints"),
            human::count(done.sandboxes, "sandbox", "sandboxes"),
        )];
        for spared in &done.spared {
            let reason = spared.reason.as_ref().map(format_reason);
            lines.push(format!(
                "checkpoint {} of {} stays: {}",
                spared.checkpoint.short(),
                human::escape(&spared.sandbox),
                reason
                    .as_deref()
                    .unwrap_or("its sandbox changed during the removal"),
            ));
        }
        lines.join("\n")
    })?;
    match done.changed.is_empty() {
        true => Ok(()),
        false => Err(Failure::partial(format!(
            "some sandboxes changed meanwhile and keep checkpoints of the plan: {}",
            human::escape(&done.changed.join(", "))
        ))
        .already_reported()),
    }
}
