//! The control API's handlers that show and list sandboxes.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Query};
use axum::response::Response;
use percent_encoding::percent_decode_str;
use prost_types::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use tidepool_host_client::calls;
use tidepool_proto::api::SandboxInfo;

use crate::control::documents::{Page, describe_sandbox};
use crate::control::incidents::{add_incidents, read_incidents};
use crate::error::{Error, Result};
use crate::gateway::Gateway;
use crate::record::Record;
use crate::sandbox::Sandbox;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Filter {
    /// A query string, whose keys and values are percent-encoded twice.
    #[serde(default)]
    metadata: String,
    /// Separated by commas.
    state: Option<String>,
    template: Option<String>,
    started_after: Option<String>,
}

impl Filter {
    fn compile(self) -> Result<impl Fn(&Record) -> bool> {
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let pairs: Vec<(String, String)> =
            serde_urlencoded::from_str(&self.metadata).map_err(Error::invalid)?;
        let after = self.started_after.map(|time| time.parse::<Timestamp>());
        let after = after
            .transpose()
            .map_err(Error::invalid)?
            .unwrap_or_default();
        let after_ms = after
            .seconds
            .saturating_mul(1000)
            .saturating_add((after.nanos / 1_000_000).into());
        let states = self.state.unwrap_or_else(|| "running,paused".into());
        Ok(move |record: &Record| {
            states.split(',').any(|state| record.state() == Some(state))
                && self.template.as_ref().is_none_or(|t| *t == record.template)
                && record.started_ms as i64 >= after_ms
                && pairs
                    .iter()
                    .all(|(k, v)| record.metadata.get(&decode(k)) == Some(&decode(v)))
        })
    }
}

pub(super) async fn show_sandbox(sandbox: Sandbox) -> Result<Json<Value>> {
    let record = sandbox.read_record().await?;
    let info = sandbox.read_info().await?;
    let incidents = read_incidents(&sandbox.gateway, Some(&sandbox.id)).await?;
    let document = describe_sandbox(&sandbox, &record, info.limits);
    Ok(Json(add_incidents(document, &info, &incidents)))
}

pub(super) async fn list_sandboxes(
    Extension(gateway): Extension<Arc<Gateway>>,
    Query(filter): Query<Filter>,
    Query(page): Query<Page>,
) -> Result<Response> {
    let is_wanted = filter.compile()?;
    let mut records = gateway.list_records(|_, record| is_wanted(record)).await?;
    let infos: Vec<SandboxInfo> = gateway.host.ask(calls::list_sandboxes()).await?;
    let infos: HashMap<_, _> = infos.iter().map(|s| (s.name.as_str(), s)).collect();
    records.retain(|(id, _)| infos.contains_key(id.as_str()));
    let incidents = read_incidents(&gateway, None).await?;
    Ok(page.answer(records, |id, record| {
        let sandbox = Sandbox {
            gateway: gateway.clone(),
            id: id.into(),
        };
        let document = describe_sandbox(&sandbox, record, infos[id].limits);
        add_incidents(document, infos[id], &incidents)
    }))
}

/// Answers the first version of the list, which has no pages and no paused sandboxes.
pub(super) async fn list_running(
    gateway: Extension<Arc<Gateway>>,
    mut filter: Query<Filter>,
) -> Result<Response> {
    filter.state = Some("running".into());
    list_sandboxes(gateway, filter, Query(Page::WHOLE)).await
}
