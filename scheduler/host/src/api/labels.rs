//! The labels that select sandboxes in a list, and those that an operator gives at a creation.

use tidepool_proto::api::{SandboxInfo, SandboxRange};
use tidepool_proto::labels::parse_label;
use tidepool_store_client::Client;
use tidepool_store_client::operator::retention::label_new_sandbox;

use super::actor::Actor;
use crate::error::{Context, HostError, Result};
use crate::host::Host;

/// Reads the parameters `label`. A filtered page is refused, since it could pass for the last one.
pub(super) fn parse_wanted_labels(
    query: &[(String, String)],
    range: &SandboxRange,
) -> Result<Vec<(String, String)>> {
    let labels = query.iter().filter(|(name, _)| name == "label");
    let wanted: Result<Vec<_>, String> = labels.map(|(_, label)| parse_label(label)).collect();
    let wanted = wanted.map_err(HostError::invalid)?;
    if !wanted.is_empty() && *range != SandboxRange::default() {
        let text = "a list by label has no pages; leave out after, until and limit";
        return Err(HostError::invalid(text));
    }
    Ok(wanted)
}

/// The client with an operator's rights, if this host has one. `api::router` gives it to requests.
#[derive(Clone)]
pub(super) struct OperatorClient(pub(super) Option<Client>);

impl OperatorClient {
    /// Lets the labels of a new sandbox select retention rules, if an operator has created it.
    pub(super) async fn vouch_for_labels(
        &self,
        host: &Host,
        actor: &Actor,
        info: &mut SandboxInfo,
    ) -> Result<()> {
        // A retry must not undo a later change.
        let is_due =
            actor.is_operator && !info.labels.is_empty() && info.retention_labels.is_empty();
        let Some(store) = self.0.as_ref().filter(|_| is_due) else {
            return Ok(());
        };
        let labelled = label_new_sandbox(store, info.id, &info.labels).await;
        let labelled = labelled.map_err(HostError::from);
        labelled.context(format!("giving {} its retention labels", info.name))?;
        info.retention_labels = info.labels.clone();
        if let Some(sandbox) = host.sandboxes.get(info.id) {
            sandbox.in_store(&host.store).load_record().await?;
        }
        Ok(())
    }
}
