//! The step that runs a command, with its mounts. `build` and `dockerfile` call it.

use serde_json::json;
use tidepool_dockerfile::patterns::clean_path;
use tidepool_fs::TreeKind;
use tidepool_proto::api::BuildEvent;

use crate::error::{BuildError, Result};
use crate::executor::{Command, Outcome, Stream};
use crate::mounts::{MountStep, PreparedMounts};
use crate::output::OutputFilter;
use crate::stage::{Builder, Stage};
use crate::store::{Layer, Origin};
use crate::trees::accounts::find_account;
use crate::trees::flatten::{flatten_changes, list_mount_points};

#[derive(Default)]
pub(crate) struct RunStep {
    pub(crate) argv: Vec<String>,
    /// Default: that of the stage.
    pub(crate) user: Option<String>,
    /// The user gets `USER` and `LOGNAME`, and owns a working directory that was missing.
    pub(crate) is_login: bool,
    /// Variables for this command alone. They override those of the stage.
    pub(crate) args: Vec<String>,
    /// More of them, which do not count for the cache.
    pub(crate) proxies: Vec<String>,
    pub(crate) is_offline: bool,
    pub(crate) mounts: Vec<MountStep>,
}

impl RunStep {
    pub(crate) fn apply(self, builder: &mut Builder<'_>, stage: &mut Stage) -> Result<()> {
        let mut cwd = stage.config.cwd.clone();
        if cwd != "~" {
            cwd = clean_path(&cwd);
            let owner = self.is_login.then(|| stage.config.user.clone());
            builder.make_directory(stage, &cwd, &owner.unwrap_or_default())?;
        }
        let user = self.user.unwrap_or_else(|| stage.config.user.clone());
        let env = [stage.config.env.clone(), self.args].concat();
        let has_network = builder.request.network && !self.is_offline;
        let mounts = self.mounts.iter().map(|m| m.describe_input(builder));
        let mounts = mounts.collect::<Result<Vec<_>>>()?;
        let process = json!([self.argv, env, user, self.is_login, cwd]);
        let inputs = json!(["run", process, has_network, mounts]);
        builder.apply_step(stage, &inputs, |builder, layer, _| {
            builder.read_layer(layer, |tree| find_account(tree, &user))?;
            let prepared = PreparedMounts::new(builder, layer, &self.mounts)?;
            let env = env.into_iter().chain(self.proxies).map(String::into_bytes);
            let command = Command {
                argv: self.argv,
                env: env.chain(prepared.env.clone()).collect(),
                is_login: self.is_login,
                cwd,
                user: if user.is_empty() { "0".into() } else { user },
                has_network,
                mounts: prepared.mounts.clone(),
            };
            let outcome = follow_command(builder, layer, &command, &prepared.secrets)?;
            // The next try profits from the downloads of a command that has failed.
            prepared.save_caches(builder, &outcome)?;
            check_outcome(builder, &outcome)?;
            save_changes(builder, layer, &command, &outcome)
        })
    }
}

fn follow_command(
    builder: &mut Builder<'_>,
    layer: &Layer,
    command: &Command,
    secrets: &[Vec<u8>],
) -> Result<Outcome> {
    let mut filters = [OutputFilter::new(secrets), OutputFilter::new(secrets)];
    let events = builder.events;
    let tell = |text: String| {
        if text.is_empty() {
            return Ok(());
        }
        events.tell(BuildEvent::Output { text })
    };
    let mut pass = |stream: Stream, bytes: &[u8]| tell(filters[stream as usize].push(bytes));
    let outcome = builder
        .executor
        .run_command(layer.tree, command, &mut pass)?;
    tell(filters.map(OutputFilter::finish).concat())?;
    Ok(outcome)
}

fn check_outcome(builder: &Builder<'_>, outcome: &Outcome) -> Result<()> {
    let mut notes = outcome.notes.iter();
    if outcome.exit_code == 0 {
        return notes.try_for_each(|note| builder.events.warn(note));
    }
    let mut text = format!("the command ended with status {}", outcome.exit_code);
    text.extend(notes.flat_map(|note| ["; ", note]));
    Err(BuildError {
        exit_code: Some(outcome.exit_code),
        ..BuildError::invalid(text)
    })
}

fn save_changes(
    builder: &mut Builder<'_>,
    layer: &Layer,
    command: &Command,
    outcome: &Outcome,
) -> Result<Layer> {
    let targets: Vec<&str> = command.mounts.iter().map(|m| m.target.as_str()).collect();
    let points = builder.read_layer(layer, |tree| list_mount_points(tree, &targets))?;
    let changes = builder.capture_directory(&outcome.changes, TreeKind::Upper)?;
    let origins = [Origin::Layer(layer), Origin::Layer(&changes)];
    let result = builder.store.save_layer(&origins, &|trees| {
        let root = flatten_changes(trees.source, layer.tree, changes.tree, &points)?;
        trees.store_tree(root)
    })?;
    // The executor's files still have the mount points.
    if points.is_empty() {
        builder.executor.keep_files(result.tree);
    }
    Ok(result)
}
