//! A client that removes sandboxes and checkpoints, and protects some checkpoints.

use bytes::Bytes;
use tidepool_proto::wire::request;
use tidepool_proto::{CheckpointId, GroupId, SandboxId};
use tidepool_store_state_machine::{Reply, op};

use super::{SimClient, Task};
use crate::messages::{Answer, History, Query, RequestResult};

/// Runs until the world stops its clients.
pub(crate) fn remover(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(200, 3000).await;
            if client.remove_something().await.is_ok() {
                client.count_finished_operation();
            }
        }
    })
}

impl SimClient {
    async fn remove_something(&self) -> RequestResult<()> {
        let sandboxes = self.env.directory.borrow().sandboxes.clone();
        let Some(id) = self.pick(&sandboxes) else {
            return Ok(());
        };
        let answer = self.read(self.group_of(&id), Query::History(id)).await?;
        let Answer::History(Some(history)) = answer else {
            return Ok(());
        };
        if self.chance(15) {
            return self.remove_sandbox(id, &history).await;
        }
        if self.chance(15)
            && let Some((_, checkpoint)) = self.pick(&history.checkpoints)
        {
            return self.keep_or_release_checkpoint(id, checkpoint).await;
        }
        self.remove_old_checkpoints(id, &history).await
    }

    async fn remove_sandbox(&self, id: SandboxId, history: &History) -> RequestResult<()> {
        let id_bytes = Bytes::copy_from_slice(&id.0);
        let remove = op::Op::RemoveSandbox(request::RemoveSandbox {
            id: id_bytes.clone(),
            epoch: history.sandbox.epoch.0,
        });
        let reply = self.propose(self.group_of(&id), remove).await?;
        self.env.forget_sandbox(id);
        if let Reply::Removed { name } = reply {
            let release = op::Op::ReleaseName(op::ReleaseName { name, id: id_bytes });
            self.propose(GroupId::META, release).await?;
        }
        Ok(())
    }

    async fn keep_or_release_checkpoint(
        &self,
        id: SandboxId,
        checkpoint: CheckpointId,
    ) -> RequestResult<()> {
        let keep = op::Op::KeepCheckpoint(request::KeepCheckpoint {
            sandbox: Bytes::copy_from_slice(&id.0),
            checkpoint: Bytes::copy_from_slice(&checkpoint.0),
            keep: self.chance(50),
        });
        self.propose(self.group_of(&id), keep).await.map(|_| ())
    }

    /// Removes all checkpoints except the newest few and the head of the sandbox.
    async fn remove_old_checkpoints(&self, id: SandboxId, history: &History) -> RequestResult<()> {
        let newest = self.below(3) as usize;
        let old = history.checkpoints.len().saturating_sub(newest);
        let old = history.checkpoints[..old].iter().map(|(_, c)| *c);
        let old = old.filter(|c| Some(*c) != history.sandbox.head);
        let checkpoints: Vec<u8> = old.flat_map(|c| c.0).collect();
        let remove = op::Op::RemoveCheckpoints(request::RemoveCheckpoints {
            turns: None,
            sandbox: Bytes::copy_from_slice(&id.0),
            changes: history.sandbox.changes,
            checkpoints: checkpoints.into(),
        });
        self.propose(self.group_of(&id), remove).await.map(|_| ())
    }
}
