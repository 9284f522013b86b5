//! Scrubs of nodes, for operators. Each node verifies the bodies on its own disk.

use tidepool_proto::NodeId;
use tidepool_proto::wire::{request, response};

use super::Client;
use crate::error::ClientError;

impl Client {
    /// Starts a scrub on a node, or changes the pace of a running one. Returns its report (JSON).
    ///
    /// With `bytes_per_s` 0 the node chooses the pace. The scrub deletes bodies that no record
    /// names if an earlier pass saw them at least `orphan_grace_ms` ago; `None` lets the node
    /// choose that time.
    pub async fn scrub_start_on(
        &self,
        node: NodeId,
        bytes_per_s: u64,
        orphan_grace_ms: Option<u64>,
    ) -> Result<Vec<u8>, ClientError> {
        let op = request::ScrubStart {
            bytes_per_s,
            orphan_grace_ms,
        };
        scrub_report(
            self.router
                .send_to_node(node, request::Op::ScrubStart(op))
                .await?,
        )
    }

    /// Returns the report of a node's running or last scrub (JSON).
    pub async fn scrub_status_of(&self, node: NodeId) -> Result<Vec<u8>, ClientError> {
        let op = request::Op::ScrubStatus(request::ScrubStatus {});
        scrub_report(self.router.send_to_node(node, op).await?)
    }
}

fn scrub_report(op: response::Op) -> Result<Vec<u8>, ClientError> {
    match op {
        response::Op::ScrubReport(report) => Ok(report.to_vec()),
        _ => Err(ClientError::unexpected_reply()),
    }
}
