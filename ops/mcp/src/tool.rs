//! The parts that all tools share. `tools` implements [`Tool`] once for each.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tidepool_host_client::{Call, ClientError, HostClient, generate_key};
use tidepool_proto::api::{ApiError, TurnInfo};
use tidepool_proto::{ErrorKind, TurnNo};
use tokio_util::sync::CancellationToken;

/// The most entries of a list in a result.
pub(crate) const MAX_LISTED: usize = 200;

pub(crate) type Result<T> = std::result::Result<T, ClientError>;

/// The arguments of a tool. Their documentation comments are the description that the model reads.
pub(crate) trait Tool: DeserializeOwned + JsonSchema + Send + 'static {
    const NAME: &'static str;
    const EFFECT: Effect;

    /// Returns a JSON object.
    fn call(self, caller: &Caller) -> impl Future<Output = Result<Value>> + Send;
}

/// Tells a client whether to ask its user before a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    Adds,
    Replaces,
    /// It may do anything, also outside the sandbox.
    Runs,
}

/// The rights and the circumstances of one call.
pub(crate) struct Caller {
    /// It is confined to a team.
    pub(crate) host: HostClient,
    pub(crate) may_use_network: bool,
    /// The client no longer waits for the result.
    pub(crate) cancelled: CancellationToken,
}

impl Caller {
    /// Sends a call that changes nothing or has a key, and repeats it through a failover.
    pub(crate) async fn ask<T>(&self, call: Call<T>) -> Result<T> {
        self.host.ask_through_failover(&call).await
    }
}

pub(crate) fn choose_key(given: Option<String>) -> String {
    let given = given.filter(|key| !key.is_empty());
    given.unwrap_or_else(|| format!("mcp-{}", generate_key()))
}

pub(crate) fn refuse(text: impl Into<String>) -> ClientError {
    ApiError::new(ErrorKind::Invalid, text).into()
}

/// Names the state at the end of a turn, as the tools take it.
pub(crate) fn name_checkpoint(turn: TurnNo) -> String {
    format!("@{turn}")
}

/// Lists the problems of a turn that the command's own output does not show.
pub(crate) fn list_warnings(turn: &TurnInfo) -> Vec<String> {
    let evidence = &turn.evidence;
    let unsaved = evidence.lacks_processes();
    let unsaved = unsaved.map(|why| format!("the checkpoint has no processes: {why}"));
    let others = evidence.oom_kills().into_iter().chain(evidence.cut_calls());
    let others = others.map(str::to_owned).chain(turn.diverged.clone());
    let mut mask = turn.mask.clone();
    mask.add_to_mask(turn.incidents.iter());
    let others = others.chain(mask.into_iter().map(|incident| incident.message));
    others.chain(unsaved).chain(turn.egress.clone()).collect()
}

/// Adds `warnings` to a result, unless there are none.
pub(crate) fn add_warnings(mut result: Value, warnings: Vec<String>) -> Value {
    match result.get_mut("warnings").and_then(Value::as_array_mut) {
        Some(earlier) => earlier.extend(warnings.into_iter().map(Value::from)),
        None if warnings.is_empty() => {}
        None => result["warnings"] = warnings.into(),
    }
    result
}

/// Makes a result with the first entries of a list, and a warning if there are more.
pub(crate) fn build_list<T>(name: &str, all: &[T], describe: impl Fn(&T) -> Value) -> Value {
    let shown = Value::from_iter(all.iter().take(MAX_LISTED).map(describe));
    let count = all.len();
    let warning = format!("this list has only the first {MAX_LISTED} of {count} {name}");
    let warnings = Vec::from_iter((count > MAX_LISTED).then_some(warning));
    add_warnings(serde_json::json!({ name: shown }), warnings)
}
