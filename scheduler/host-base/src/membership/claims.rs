//! The right to run a sandbox on this host, as the store's assignments record it. `operations/`
//! claims a sandbox before it starts a copy, and gives the claim up after the copy has ended.

use std::sync::Arc;

use tidepool_proto::hosts::Assignment;
use tidepool_proto::{ErrorReason, HostId, SandboxId};
use tidepool_store_client::Client;

use crate::error::{HostError, Result};
use crate::membership::Membership;

/// A host that is alone may run every sandbox, so all methods succeed at once there.
pub struct Claims {
    client: Client,
    membership: Option<Arc<Membership>>,
}

impl Claims {
    pub(crate) fn new(client: Client, membership: Option<Arc<Membership>>) -> Self {
        Self { client, membership }
    }

    /// Takes a sandbox that no other living host runs, so that it can run here. Returns the version
    /// of its assignment, or 0 without a cluster.
    pub async fn claim_sandbox(
        &self,
        sandbox: SandboxId,
        needs: &[String],
        reason: &str,
    ) -> Result<u64> {
        let Some(membership) = &self.membership else {
            return Ok(0);
        };
        if !membership.has_lease() {
            return Err(HostError::unavailable(
                ErrorReason::HostUnavailable,
                "this host cannot reach its cluster, and runs no sandboxes meanwhile",
            ));
        }
        let assigned = self
            .client
            .assign_with_needs(sandbox, needs, membership.id(), reason, true)
            .await?;
        let assignment = assigned.assignment.unwrap_or_default();
        // The store accepts the claim of a holder also while the old host still runs the sandbox.
        if !assignment.leaving.is_empty() {
            let text = format!("sandbox {sandbox} is still moving here; try again");
            return Err(HostError::conflict(text));
        }
        Ok(assignment.version)
    }

    /// Returns whether the cluster keeps a sandbox running.
    pub async fn is_wanted(&self, sandbox: SandboxId) -> Result<bool> {
        let found = self.find_assignment(sandbox).await?;
        Ok(found.is_some_and(|(_, assignment)| assignment.wanted))
    }

    /// Returns the version of a sandbox's assignment, or 0 if it has none.
    pub async fn read_version(&self, sandbox: SandboxId) -> Result<u64> {
        let found = self.find_assignment(sandbox).await?;
        Ok(found.map_or(0, |(_, assignment)| assignment.version))
    }

    /// Tells the store that a sandbox is not `wanted`: no host starts it until a user asks.
    pub async fn stop_assignment(&self, sandbox: SandboxId) -> Result<()> {
        let Some((me, assignment)) = self.find_assignment(sandbox).await? else {
            return Ok(());
        };
        let reason = "stopped by a user";
        let left = self.client.leave_sandbox(me, &assignment, false, reason);
        Ok(left.await?)
    }

    /// Deletes the assignment of a sandbox that does not exist any more.
    pub async fn forget_assignment(&self, sandbox: SandboxId) -> Result<()> {
        let Some((me, assignment)) = self.find_assignment(sandbox).await? else {
            return Ok(());
        };
        Ok(self.client.forget_sandbox(me, &assignment).await?)
    }

    /// Returns this host's id and the sandbox's assignment, if there is a cluster and it has one.
    async fn find_assignment(&self, sandbox: SandboxId) -> Result<Option<(HostId, Assignment)>> {
        let Some(membership) = &self.membership else {
            return Ok(None);
        };
        let info = self.client.assignment(sandbox).await?;
        Ok(info.assignment.map(|found| (membership.id(), found)))
    }
}
