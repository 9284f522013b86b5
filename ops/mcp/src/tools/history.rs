//! Tools for the history of a sandbox: turns, checkpoints, diffs, rollbacks, forks and merges.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_basics::text::shorten;
use tidepool_host_client::calls;
use tidepool_proto::api::changes::NEWER_CHANGES;
use tidepool_proto::api::changes::PatchQuery;
use tidepool_proto::api::{
    ForkRequest, MergeRequest, MergeSide, RestoreInfo, RestoreRequest, TurnInfo,
};

use super::sandboxes::describe_sandbox;
use crate::tool::{
    Caller, Effect, MAX_LISTED, Result, Tool, add_warnings, build_list, choose_key, list_warnings,
    name_checkpoint, refuse,
};

const LISTED_TURNS: u32 = 30;
const LISTED_COMMAND_BYTES: usize = 200;
const MAX_PATCH_BYTES: u32 = 48 << 10;

/// Without `from`, the turns end with the newest.
pub(super) async fn fetch_turns(
    caller: &Caller,
    sandbox: &str,
    from: Option<u64>,
) -> Result<Vec<TurnInfo>> {
    let newest = caller.ask(calls::show_sandbox(sandbox)).await?.turn;
    let last_page = newest.0.saturating_sub(LISTED_TURNS.into()) + 1;
    let call = calls::list_turns(sandbox, from.unwrap_or(last_page), LISTED_TURNS);
    caller.ask(call).await
}

/// Lists 30 turns of a sandbox. Each command and each written file is a turn, and ends with a
/// checkpoint such as `@7`, which diff, rollback and fork take.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListTurns {
    /// The name of the sandbox.
    sandbox: String,
    /// The number of the first turn to list. Default: the list ends with the newest turn.
    from: Option<u64>,
}

impl Tool for ListTurns {
    const NAME: &'static str = "list_turns";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let turns = fetch_turns(caller, &self.sandbox, self.from).await?;
        let describe = |turn: &TurnInfo| {
            json!({
                "checkpoint": name_checkpoint(turn.turn),
                "command": shorten(&turn.command, LISTED_COMMAND_BYTES),
                "exit_code": turn.status.map(|status| status.shell_code()),
            })
        };
        Ok(build_list("turns", &turns, describe))
    }
}

/// Saves the files and processes of a sandbox now, and returns the checkpoint. Call it before a
/// risky step, to have a state for rollback.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Checkpoint {
    /// The name of the sandbox.
    sandbox: String,
}

impl Tool for Checkpoint {
    const NAME: &'static str = "checkpoint";
    const EFFECT: Effect = Effect::Adds;

    async fn call(self, caller: &Caller) -> Result<Value> {
        // It has no key: a second checkpoint changes nothing in the sandbox.
        let turn = caller.ask(calls::take_checkpoint(&self.sandbox)).await?;
        let result = json!({"checkpoint": name_checkpoint(turn.turn)});
        Ok(add_warnings(result, list_warnings(&turn)))
    }
}

/// Shows how the files of a sandbox differ between two checkpoints, as a patch of up to 48 KiB.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Diff {
    /// The name of the sandbox.
    sandbox: String,
    /// The older checkpoint, such as `@1`.
    from: String,
    /// The newer checkpoint. Default: the newest.
    to: Option<String>,
    /// An absolute path. The patch has only the files below this directory. Default: `/`.
    dir: Option<String>,
    /// Paths to leave out, as the lines of a `.gitignore`.
    exclude: Option<String>,
}

impl Tool for Diff {
    const NAME: &'static str = "diff";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let query = PatchQuery {
            from: self.from,
            to: self.to,
            dir: self.dir,
            exclude: self.exclude,
            binary: Some(false),
            max_bytes: Some(MAX_PATCH_BYTES),
        };
        let patch = caller.ask(calls::make_patch(&self.sandbox, &query)).await?;
        let mut result = build_list(
            "left_out",
            &patch.left_out,
            |left_out| json!({"path": left_out.path, "reason": left_out.reason.describe()}),
        );
        result["patch"] = patch.text.into();
        result["is_complete"] = patch.is_complete.into();
        Ok(add_newer_changes(result, patch.has_newer_changes))
    }
}

/// Takes a sandbox back to a checkpoint, with its files and processes. The later checkpoints stay,
/// so a further rollback undoes this one. Effects outside the sandbox are not undone.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Rollback {
    /// The name of the sandbox.
    sandbox: String,
    /// The checkpoint, such as `@3`.
    checkpoint: String,
    /// A call that repeats this key gets the first result, and changes nothing.
    key: Option<String>,
}

impl Tool for Rollback {
    const NAME: &'static str = "rollback";
    const EFFECT: Effect = Effect::Replaces;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let request = RestoreRequest {
            checkpoint: Some(self.checkpoint),
            force: true,
            key: choose_key(self.key),
            ..RestoreRequest::default()
        };
        let restored = caller
            .ask(calls::roll_back(&self.sandbox, &request))
            .await?;
        Ok(describe_restore(&restored))
    }
}

/// Creates a copy of a sandbox, with its files and running processes. Try a change in the copy, and
/// then merge or remove the copy.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Fork {
    /// The name of the sandbox to copy.
    sandbox: String,
    /// The name of the new sandbox.
    name: String,
    /// The checkpoint to copy, such as `@3`. Default: the present state.
    checkpoint: Option<String>,
    /// A call that repeats this key and the name gets the first result, and creates nothing. With
    /// another name, the call creates another sandbox.
    key: Option<String>,
}

impl Tool for Fork {
    const NAME: &'static str = "fork";
    const EFFECT: Effect = Effect::Adds;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let request = ForkRequest {
            name: self.name,
            checkpoint: self.checkpoint,
            key: choose_key(self.key),
            ..ForkRequest::default()
        };
        let call = calls::fork_sandbox(&self.sandbox, &request);
        Ok(describe_restore(&caller.ask(call).await?))
    }
}

fn describe_restore(restored: &RestoreInfo) -> Value {
    let lost = restored.processes_lost.iter();
    let mut warnings = Vec::from_iter(lost.map(|why| format!("processes are missing: {why}")));
    warnings.extend(restored.sandbox.programs_at_risk.clone());
    if let count @ 1.. = restored.writes_not_undone.len() {
        warnings.push(format!("{count} writes to the outside are not undone"));
    }
    add_warnings(describe_sandbox(&restored.sandbox), warnings)
}

/// Applies the changes that a fork has made to files to another sandbox. If both have changed a
/// path, nothing is applied unless `prefer` chooses a side.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Merge {
    /// The name of the sandbox that receives the changes.
    sandbox: String,
    /// The name of the fork that has made them.
    from: String,
    /// The version to take in a conflict: `ours` of the receiver, or `theirs` of the fork.
    prefer: Option<Side>,
    /// Only lists the changes and conflicts.
    #[serde(default)]
    dry_run: bool,
    /// A call that repeats this key changes nothing.
    key: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum Side {
    Ours,
    Theirs,
}

impl Tool for Merge {
    const NAME: &'static str = "merge";
    const EFFECT: Effect = Effect::Replaces;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let request = MergeRequest {
            from: self.from,
            apply: !self.dry_run,
            prefer: self.prefer.map(|side| match side {
                Side::Ours => MergeSide::Ours,
                Side::Theirs => MergeSide::Theirs,
            }),
            key: choose_key(self.key),
        };
        let call = calls::merge_sandbox(&self.sandbox, &request);
        let merged = caller.ask(call).await?;
        let conflicts = merged.conflicts.iter().take(MAX_LISTED);
        let conflicts = Vec::from_iter(conflicts.map(|conflict| conflict.path.as_str()));
        if request.apply && request.prefer.is_none() && !conflicts.is_empty() {
            return Err(refuse(format!(
                "nothing was merged, because both sandboxes have changed {conflicts:?}; \
                 choose a side with prefer"
            )));
        }
        let mut result = build_list(
            "paths",
            &merged.paths,
            |changed| json!({"path": changed.path, "change": changed.change}),
        );
        result["conflicts"] = json!(conflicts);
        result["lists_are_complete"] = json!(
            !merged.truncated && merged.paths.len().max(merged.conflicts.len()) <= MAX_LISTED
        );
        result["checkpoint"] = json!(merged.turn.as_ref().map(|turn| name_checkpoint(turn.turn)));
        let warnings = merged.turn.as_ref().map(list_warnings).unwrap_or_default();
        Ok(add_newer_changes(
            add_warnings(result, warnings),
            merged.has_newer_changes,
        ))
    }
}

fn add_newer_changes(result: Value, has_newer_changes: bool) -> Value {
    let warning = has_newer_changes.then(|| NEWER_CHANGES.to_owned());
    add_warnings(result, Vec::from_iter(warning))
}
