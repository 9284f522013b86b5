//! Garbage collection and retention, mostly for operators.

use bytes::Bytes;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{CheckpointId, SandboxId};

use super::Client;
use super::requests::sandbox_id;
use crate::error::ClientError;

impl Client {
    /// Starts a garbage collection unless one runs, and returns its report so far (JSON). It waits
    /// `grace_ms` for uploads in progress.
    pub async fn gc_run(&self, grace_ms: u64) -> Result<Vec<u8>, ClientError> {
        let op = request::Op::GcRun(request::GcRun {
            grace_ms,
            ..request::GcRun::default()
        });
        self.call_for_gc_report(op).await
    }

    /// Like [`Client::gc_run`], but starts a dry run that treats the checkpoints in `without` as
    /// removed and deletes nothing. [`Client::gc_status`] has the result once the run ends.
    pub async fn gc_try(&self, without: &[CheckpointId]) -> Result<Vec<u8>, ClientError> {
        let mut without: Vec<[u8; 32]> = without.iter().map(|c| c.0).collect();
        without.sort_unstable();
        let op = request::Op::GcRun(request::GcRun {
            grace_ms: 0,
            dry: true,
            without: without.concat().into(),
        });
        self.call_for_gc_report(op).await
    }

    /// Returns the report of the running or last garbage collection (JSON).
    pub async fn gc_status(&self) -> Result<Vec<u8>, ClientError> {
        self.call_for_gc_report(request::Op::GcStatus(request::GcStatus {}))
            .await
    }

    async fn call_for_gc_report(&self, op: request::Op) -> Result<Vec<u8>, ClientError> {
        match self.router.call(op).await? {
            response::Op::GcReport(report) => Ok(report.to_vec()),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Returns the encoded retention rules; empty if none were ever set.
    pub async fn retention_rules(&self) -> Result<Vec<u8>, ClientError> {
        let op = request::Op::RetentionRules(request::RetentionRules {});
        Ok(self.call_for_record(op).await?.to_vec())
    }

    /// Replaces the retention rules. It is a conflict if the version they name is no longer in
    /// force.
    pub async fn set_retention_rules(&self, rules: Vec<u8>) -> Result<(), ClientError> {
        let rules = rules.into();
        self.call_for_ack(request::Op::SetRetentionRules(request::SetRetentionRules {
            rules,
        }))
        .await
    }

    /// Replaces the encoded labels of a sandbox.
    pub async fn label_sandbox(
        &self,
        sandbox: SandboxId,
        labels: Vec<u8>,
    ) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::LabelSandbox(request::LabelSandbox {
            sandbox: sandbox_id(sandbox),
            labels: labels.into(),
        }))
        .await
    }

    /// Protects a checkpoint from the retention rules, or ends its protection.
    pub async fn keep_checkpoint(
        &self,
        sandbox: SandboxId,
        checkpoint: CheckpointId,
        keep: bool,
    ) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::KeepCheckpoint(request::KeepCheckpoint {
            sandbox: sandbox_id(sandbox),
            checkpoint: Bytes::copy_from_slice(&checkpoint.0),
            keep,
        }))
        .await
    }

    /// Returns the protected checkpoints of a sandbox.
    pub async fn kept(&self, sandbox: SandboxId) -> Result<Vec<CheckpointId>, ClientError> {
        let op = request::Op::Kept(request::Sandbox {
            id: sandbox_id(sandbox),
        });
        let bytes = self.call_for_record(op).await?;
        let (ids, rest) = bytes.as_chunks::<32>();
        if !rest.is_empty() {
            return Err(ClientError::unexpected_reply());
        }
        Ok(ids.iter().map(|c| CheckpointId(*c)).collect())
    }

    /// Removes checkpoints of a sandbox. It is a conflict if the history of the sandbox has changed
    /// since the caller read `changes` from its [`crate::SandboxRecord`].
    pub async fn remove_checkpoints(
        &self,
        sandbox: SandboxId,
        changes: u64,
        checkpoints: &[CheckpointId],
    ) -> Result<(), ClientError> {
        self.remove_checkpoints_beside_turns(sandbox, changes, None, checkpoints)
            .await
    }

    /// Like [`Client::remove_checkpoints`]. With `turns` from the same record as `changes`, later
    /// turns are no conflict.
    pub async fn remove_checkpoints_beside_turns(
        &self,
        sandbox: SandboxId,
        changes: u64,
        turns: Option<u64>,
        checkpoints: &[CheckpointId],
    ) -> Result<(), ClientError> {
        let ids: Vec<u8> = checkpoints.iter().flat_map(|c| c.0).collect();
        self.call_for_ack(request::Op::RemoveCheckpoints(request::RemoveCheckpoints {
            sandbox: sandbox_id(sandbox),
            changes,
            checkpoints: ids.into(),
            turns,
        }))
        .await
    }

    /// Removes one checkpoint, unless it is the head of its sandbox or is kept on request. Hosts
    /// may do this in their domain.
    pub async fn remove_checkpoint(
        &self,
        sandbox: SandboxId,
        checkpoint: CheckpointId,
    ) -> Result<(), ClientError> {
        let op = request::Op::RemoveCheckpoint(request::Manifest {
            sandbox: sandbox_id(sandbox),
            checkpoint: Bytes::copy_from_slice(&checkpoint.0),
        });
        match self.call_for_ack(op).await {
            Err(e) if e.may_be_own_removal() => Ok(()),
            other => other,
        }
    }
}
