//! The parts of requests and answers that several calls of the control API share.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tidepool_proto::api::SandboxLimits;

use crate::error::{Error, Result};
use crate::gateway::{ENVD_VERSION, Gateway};
use crate::record::{Record, format_time};
use crate::sandbox::Sandbox;

const PAGE_SIZE: usize = 100;

impl FromRequestParts<()> for Sandbox {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, (): &()) -> Result<Self> {
        let id = Path::<String>::from_request_parts(parts, &()).await;
        let gateway: &Arc<Gateway> = parts.extensions.get().expect("the request was admitted");
        Self::new(gateway, &id.map_err(Error::invalid)?)
    }
}

/// The body of a request. Options that `T` lacks are refused unless `is_met_anyway` accepts them:
/// ignoring one could drop a protection that the client asked for.
pub(super) struct Options<T>(pub(super) T);

#[derive(Deserialize)]
struct AllOptions<T> {
    #[serde(flatten)]
    known: T,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Options<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        let body = Bytes::from_request(request, state)
            .await
            .map_err(Error::invalid)?;
        let body: &[u8] = if body.is_empty() { b"{}" } else { &body };
        let all: AllOptions<T> = serde_json::from_slice(body).map_err(Error::invalid)?;
        match all
            .others
            .iter()
            .find(|(name, value)| !is_met_anyway(name, value))
        {
            Some((name, Value::Bool(value))) => {
                Err(Error::not_offered(format!("the option {name}={value}")))
            }
            Some((name, _)) => Err(Error::not_offered(format!("the option {name}"))),
            None => Ok(Self(all.known)),
        }
    }
}

/// Returns whether an unsupported option asks only for behaviour that Tidepool has anyway.
fn is_met_anyway(option: &str, value: &Value) -> bool {
    match (option, value) {
        // Sandboxes always need their token, and pause only if healthy.
        ("secure" | "requireHealthyGuest", _) => true,
        ("memory" | "autoPauseMemory" | "allowPublicTraffic", Value::Bool(is_set)) => *is_set,
        ("autoPause" | "randomizedPlaceholder", Value::Bool(false)) | (_, Value::Null) => true,
        ("network", Value::Object(inner)) => inner.iter().all(|(n, v)| is_met_anyway(n, v)),
        _ => false,
    }
}

/// Describes a sandbox, with the fields of all of E2B's documents about one.
pub(super) fn describe_sandbox(sandbox: &Sandbox, record: &Record, limits: SandboxLimits) -> Value {
    let mut document = json!({
        "sandboxID": sandbox.id,
        "templateID": record.template,
        "alias": record.template,
        "clientID": "tidepool",
        "domain": sandbox.gateway.config.domain,
        "envdVersion": ENVD_VERSION,
        "state": record.state(),
        "metadata": record.metadata,
        "startedAt": format_time(record.started_ms),
        "endAt": format_time(record.end_ms),
        "expiresAt": null,
        "pausedRetentionSeconds": null,
        "allowInternetAccess": record.has_internet,
        "cpuCount": count_cpus(limits),
        "memoryMB": limits.memory_bytes.unwrap_or(0) >> 20,
        "diskSizeMB": limits.disk_bytes.unwrap_or(0) >> 20,
        "lifecycle": {
            "autoResume": record.auto_resume,
            "onTimeout": if record.auto_pause { "pause" } else { "kill" },
        },
    });
    if !record.volume_mounts.is_empty() {
        document["volumeMounts"] = json!(record.volume_mounts);
    }
    if !record.network.is_plain() {
        document["network"] = json!(record.network);
    }
    if sandbox.gateway.check_right_to_write().is_err() {
        return document;
    }
    document["envdAccessToken"] = sandbox.gateway.derive_access_token(&sandbox.id).into();
    if record.network.is_private() {
        document["trafficAccessToken"] = sandbox.gateway.derive_traffic_token(&sandbox.id).into();
    } else if sandbox.gateway.team().is_some() {
        let (gateway, token_id) = (&sandbox.gateway, sandbox.gateway.token_id());
        document["trafficAccessToken"] =
            gateway.derive_contexts_token(token_id, &sandbox.id).into();
    }
    document
}

pub(super) fn count_cpus(limits: SandboxLimits) -> usize {
    let of_host = || std::thread::available_parallelism().map_or(1, usize::from);
    (limits.cpu_millis).map_or_else(of_host, |millis| millis.div_ceil(1000) as usize)
}

/// The request for a page of a list.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Page {
    limit: Option<usize>,
    /// The start time and id of the page's first record. It stays valid when records are deleted.
    next_token: Option<String>,
    order: Option<String>,
}

impl Page {
    pub(super) const WHOLE: Self = Self {
        limit: Some(usize::MAX),
        next_token: None,
        order: None,
    };

    /// Answers with one page of `records`, which the caller passes newest first.
    pub(super) fn answer(
        &self,
        mut records: Vec<(String, Record)>,
        describe: impl Fn(&str, &Record) -> Value,
    ) -> Response {
        let position = |(id, record): &(String, Record)| format!("{:020}{id}", record.started_ms);
        let is_ascending = self.order.as_deref() == Some("asc");
        if is_ascending {
            records.reverse();
        }
        if let Some(first) = &self.next_token {
            records.retain(|r| position(r) == *first || (position(r) > *first) == is_ascending);
        }
        let limit = self.limit.unwrap_or(PAGE_SIZE).max(1);
        let next = records.get(limit).map(|r| [("x-next-token", position(r))]);
        let page = records
            .iter()
            .take(limit)
            .map(|(id, record)| describe(id, record));
        (next, Json(page.collect::<Vec<_>>())).into_response()
    }
}
