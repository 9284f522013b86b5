//! The incidents of sandboxes, as a key of their metadata. E2B's results have no place for them.

use std::collections::HashMap;

use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::SandboxId;
use tidepool_proto::api::events::{EventRange, LoggedEvent};
use tidepool_proto::api::{Incident, IncidentKind, Incidents, SandboxInfo};

use crate::error::Result;
use crate::gateway::Gateway;

const METADATA_KEY: &str = "tidepool.incidents";
const EVENT_GROUP: &str = "incident";
const PAGE: u32 = 1000;

/// Reads the incidents of one sandbox, or of all sandboxes, from the event log.
pub(super) async fn read_incidents(
    gateway: &Gateway,
    sandbox: Option<&str>,
) -> Result<HashMap<SandboxId, Incidents>> {
    let mut range = EventRange {
        after: Some(0),
        limit: Some(PAGE),
        sandbox: sandbox.map(String::from),
        kind: Some(EVENT_GROUP.into()),
        ..EventRange::default()
    };
    let mut all: HashMap<SandboxId, Incidents> = HashMap::new();
    loop {
        let page = gateway.host.ask(calls::list_events(&range)).await?;
        for event in &page.events {
            if let Some((id, incident)) = event.sandbox_id.zip(parse_incident(event)) {
                all.entry(id).or_default().add(incident);
            }
        }
        // A page may lack the events of an earlier team with the same name, and so be short.
        let is_short = sandbox.is_some() && page.events.len() < PAGE as usize;
        if is_short || range.after >= Some(page.next_after) {
            return Ok(all);
        }
        range.after = Some(page.next_after);
    }
}

fn parse_incident(event: &LoggedEvent) -> Option<Incident> {
    let (_, kind) = event.kind.split_once('.')?;
    Some(Incident {
        kind: serde_json::from_value(kind.into()).ok()?,
        masked: event.details.get("masked")? == "true",
        message: event.message.clone(),
        duration_ms: (event.details.get("duration_ms")).and_then(|ms| ms.parse().ok()),
    })
}

/// Adds the incidents to the description of a sandbox, if it has any. Its mask has those that the
/// log may have lost.
pub(super) fn add_incidents(
    mut document: Value,
    info: &SandboxInfo,
    logged: &HashMap<SandboxId, Incidents>,
) -> Value {
    // Only the mask knows whether a model has answered again.
    let lasts = |own: &&Incident| own.kind != IncidentKind::ModelUnreachable || info.mask.is_none();
    let logged = logged.get(&info.id).into_iter().flat_map(Incidents::iter);
    let all = (logged.filter(lasts)).chain(info.mask.iter().flat_map(Incidents::iter));
    let incidents = Incidents::from_iter(all.cloned());
    if !incidents.is_empty() {
        document["metadata"][METADATA_KEY] = json!(incidents).to_string().into();
    }
    document
}
