//! The work that the store does by itself: its reports, and requests to free space now. Hosts and
//! store nodes call these methods.

use std::time::Duration;

use tidepool_proto::api::space::StoreUsage;
use tidepool_proto::api::store::UpkeepReport;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{DomainId, Epoch, NodeId, SandboxId};
use tidepool_store_state_machine::rest::Rest;
use tidepool_store_state_machine::rule_changes::RuleChanges;
use tidepool_store_state_machine::write_domain;

use super::Client;
use super::requests::sandbox_id;
use crate::error::ClientError;
use crate::futures::join_all;
use crate::records::ExpiryFacts;

/// [`Client::survey_upkeep`] leaves out a node that does not respond within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Applies the automatic rules, runs a collection, and returns the bytes that it deleted.
    /// Returns 0 at once if the last one deleted nothing, and the budget allows no other yet.
    ///
    /// With `is_short`, the collection waits less for uploads. The caller limits the time.
    pub async fn reclaim_space(&self, is_short: bool) -> Result<u64, ClientError> {
        let mut ticket = 0;
        loop {
            let reply = self.request_reclaim(ticket, is_short).await?;
            if reply.ticket == 0 {
                return Ok(reply.swept_bytes);
            }
            ticket = reply.ticket;
        }
    }

    /// Like [`Client::reclaim_space`], but waits only a moment.
    pub async fn request_reclaim(
        &self,
        ticket: u64,
        is_short: bool,
    ) -> Result<response::Reclaimed, ClientError> {
        let op = request::Op::Reclaim(request::Reclaim { ticket, is_short });
        match self.router.call(op).await? {
            response::Op::Reclaimed(reply) => Ok(reply),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Notes that a user has stopped a sandbox, so that a retention rule can let it expire.
    pub async fn mark_stopped(&self, sandbox: SandboxId, epoch: Epoch) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::MarkStopped(request::MarkStopped {
            sandbox: sandbox_id(sandbox),
            epoch: epoch.0,
        }))
        .await
    }

    /// Notes that a sandbox sleeps, as this version of its metadata tells.
    pub async fn mark_asleep(
        &self,
        sandbox: SandboxId,
        epoch: Epoch,
        version: u64,
    ) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::MarkAsleep(request::MarkAsleep {
            sandbox: sandbox_id(sandbox),
            epoch: epoch.0,
            version,
        }))
        .await
    }

    /// Notes the use of a sandbox that may rest, so that no rule lets it expire yet.
    pub async fn note_use(&self, sandbox: SandboxId) -> Result<(), ClientError> {
        let id = sandbox_id(sandbox);
        self.call_for_ack(request::Op::NoteUse(request::Sandbox { id }))
            .await
    }

    /// Returns the state in which a rule can let a sandbox expire, if it has one.
    pub async fn read_rest(&self, sandbox: SandboxId) -> Result<Option<Rest>, ClientError> {
        let id = sandbox_id(sandbox);
        match self
            .router
            .call(request::Op::ReadRest(request::Sandbox { id }))
            .await?
        {
            response::Op::Rest(message) => Ok(Rest::from_message(message)),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Tells all images that only the sealed records of a domain name. The list has each record that
    /// was in the store `age` ago.
    pub async fn name_images(
        &self,
        domain: &DomainId,
        names: Vec<String>,
        age: Duration,
    ) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::NameImages(request::NameImages {
            names,
            age_ms: age.as_millis() as u64,
            domain: write_domain(domain),
        }))
        .await
    }

    pub async fn read_rule_changes(&self) -> Result<RuleChanges, ClientError> {
        // No name of an image follows this one.
        let facts = self.read_expiry_page(char::MAX.to_string()).await?;
        Ok(facts.changes)
    }

    pub async fn read_expiry_facts(&self) -> Result<ExpiryFacts, ClientError> {
        let mut facts = self.read_expiry_page(String::new()).await?;
        while let Some((last, _)) = facts.image_marks.last_key_value() {
            let mut marks = self.read_expiry_page(last.clone()).await?.image_marks;
            if marks.is_empty() {
                break;
            }
            facts.image_marks.append(&mut marks);
        }
        Ok(facts)
    }

    async fn read_expiry_page(&self, after: String) -> Result<ExpiryFacts, ClientError> {
        let op = request::Op::ReadExpiry(request::ReadExpiry { after });
        let json = self.call_for_record(op).await?;
        serde_json::from_slice(&json).map_err(|_| ClientError::unexpected_reply())
    }

    /// Returns the bytes that the last collection has found in use.
    pub async fn read_usage(&self) -> Result<StoreUsage, ClientError> {
        let json = self
            .call_for_record(request::Op::Usage(request::GcStatus {}))
            .await?;
        serde_json::from_slice(&json).map_err(|_| ClientError::unexpected_reply())
    }

    /// Returns the report of the node that responds first.
    pub async fn read_upkeep(&self) -> Result<UpkeepReport, ClientError> {
        let op = request::Op::Upkeep(request::Upkeep {});
        parse_report(self.router.call(op).await?)
    }

    /// Merges the reports of all nodes. Returns `None` if no node has sent one.
    pub async fn survey_upkeep(&self) -> Result<Option<UpkeepReport>, ClientError> {
        let nodes = self.topology().await?.nodes.into_iter();
        let members = nodes.filter(|node| NodeState::of(node.state) != Some(NodeState::Removed));
        let requests = members.map(|node| {
            let op = request::Op::Upkeep(request::Upkeep {});
            let reply = self.router.send_to_node(NodeId(node.id), op);
            tokio::time::timeout(REPORT_TIMEOUT, reply)
        });
        let replies = join_all(requests.collect()).await.into_iter();
        let reports = replies.filter_map(|reply| parse_report(reply.ok()?.ok()?).ok());
        Ok(reports.reduce(UpkeepReport::merge))
    }
}

fn parse_report(op: response::Op) -> Result<UpkeepReport, ClientError> {
    let response::Op::Record(json) = op else {
        return Err(ClientError::unexpected_reply());
    };
    serde_json::from_slice(&json).map_err(|_| ClientError::unexpected_reply())
}
