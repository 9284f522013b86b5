//! The event log, the cursors of webhooks, and the exchange of conditions. Hosts call these methods.

use tidepool_proto::api::health::{FleetHealth, HostReport};
use tidepool_proto::events::{
    AppendEvents, ClaimCursor, EventBatch, EventCursor, ExchangeHealth, ReadEvents,
};
use tidepool_proto::wire::{request, response};
use tidepool_proto::{DomainId, HostId};

use super::Client;
use crate::error::ClientError;

impl Client {
    /// Adds events to the log.
    pub async fn append_events(&self, events: AppendEvents) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::AppendEvents(events)).await
    }

    pub async fn read_events(&self, range: ReadEvents) -> Result<EventBatch, ClientError> {
        match self.router.call(request::Op::ReadEvents(range)).await? {
            response::Op::EventBatch(batch) => Ok(batch),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Returns the cursor after the claim. Its holder may be another host.
    pub async fn claim_cursor(&self, claim: ClaimCursor) -> Result<EventCursor, ClientError> {
        match self.router.call(request::Op::ClaimCursor(claim)).await? {
            response::Op::EventCursor(cursor) => Ok(cursor),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Sends a host's own conditions, and returns all others of its domain.
    pub async fn exchange_health(
        &self,
        domain: &DomainId,
        host: HostId,
        report: &HostReport,
    ) -> Result<FleetHealth, ClientError> {
        let report = serde_json::to_vec(report).expect("a report has only text keys");
        let op = request::Op::ExchangeHealth(ExchangeHealth {
            domain: domain.to_string(),
            host: host.0.to_vec().into(),
            report: report.into(),
        });
        let json = self.call_for_record(op).await?;
        serde_json::from_slice(&json).map_err(|_| ClientError::unexpected_reply())
    }
}
