//! Calls with which hosts commit turns, and read turns and the manifests of checkpoints.

use bytes::Bytes;
use tidepool_proto::wire::{self, request};
use tidepool_proto::{CheckpointId, ErrorKind, GcRound, SandboxId, TurnNo};

use super::Client;
use super::requests::{none_if_not_found, sandbox_id};
use crate::error::ClientError;
use crate::records::Commit;

impl Client {
    /// Commits a turn. All puts of its chunks must have returned before.
    ///
    /// Repeating a commit is harmless. An old epoch is fenced, and another turn with the same
    /// number is a conflict. If `commit.round` is older than the GC fence or a chunk is missing,
    /// [`ClientError::upload_again`] is true.
    pub async fn commit(&self, commit: Commit) -> Result<(), ClientError> {
        let (checkpoint, manifest) = match commit.manifest {
            Some((id, bytes)) => (Bytes::copy_from_slice(&id.0), bytes.into()),
            None => (Bytes::new(), Bytes::new()),
        };
        let op = request::Op::Commit(request::Commit {
            sandbox: sandbox_id(commit.sandbox),
            epoch: commit.epoch.0,
            turn: commit.turn.0,
            key: commit.key,
            record: commit.record.into(),
            checkpoint,
            manifest,
            session: commit
                .session
                .map(|s| Bytes::copy_from_slice(&s.0))
                .unwrap_or_default(),
            round: commit.round.0,
            base: commit
                .base
                .map(|b| Bytes::copy_from_slice(&b.0))
                .unwrap_or_default(),
        });
        self.call_for_ack(op).await
    }

    /// Returns the manifest of a checkpoint, verified against its id.
    pub async fn manifest(
        &self,
        sandbox: SandboxId,
        checkpoint: CheckpointId,
    ) -> Result<Vec<u8>, ClientError> {
        Ok(self.manifest_at(sandbox, checkpoint).await?.0)
    }

    /// Like [`Client::manifest`], with the GC round in which the checkpoint existed. A commit to
    /// another sandbox that uses its chunks names this round.
    pub async fn manifest_at(
        &self,
        sandbox: SandboxId,
        checkpoint: CheckpointId,
    ) -> Result<(Vec<u8>, GcRound), ClientError> {
        let op = request::Op::Manifest(request::Manifest {
            sandbox: sandbox_id(sandbox),
            checkpoint: Bytes::copy_from_slice(&checkpoint.0),
        });
        let reply = self.call_for_found(op).await?;
        Ok((
            verify_manifest(checkpoint, reply.record)?,
            GcRound(reply.round),
        ))
    }

    /// Returns whether the store lacks a chunk of a checkpoint's files or processes.
    pub async fn is_broken(
        &self,
        sandbox: SandboxId,
        checkpoint: CheckpointId,
    ) -> Result<bool, ClientError> {
        let op = request::Op::CheckCheckpoint(request::Manifest {
            sandbox: sandbox_id(sandbox),
            checkpoint: Bytes::copy_from_slice(&checkpoint.0),
        });
        self.call_for_flag(op).await
    }

    /// Returns the manifests of a sandbox by turn. Rows that the store finds damaged are logged and
    /// left out; a manifest that does not match its id fails the call.
    pub async fn manifests(
        &self,
        sandbox: SandboxId,
    ) -> Result<Vec<(TurnNo, CheckpointId, Vec<u8>)>, ClientError> {
        self.oldest_manifests(sandbox, u32::MAX).await
    }

    /// Like [`Client::manifests`], but returns the first `limit` at most.
    pub async fn oldest_manifests(
        &self,
        sandbox: SandboxId,
        limit: u32,
    ) -> Result<Vec<(TurnNo, CheckpointId, Vec<u8>)>, ClientError> {
        self.manifests_from(sandbox, TurnNo(0), limit).await
    }

    /// Like [`Client::oldest_manifests`], but begins at a turn.
    pub async fn manifests_from(
        &self,
        sandbox: SandboxId,
        TurnNo(mut from): TurnNo,
        limit: u32,
    ) -> Result<Vec<(TurnNo, CheckpointId, Vec<u8>)>, ClientError> {
        let mut out = Vec::new();
        loop {
            let op = request::Op::Manifests(request::FromTurn {
                sandbox: sandbox_id(sandbox),
                from,
                limit: limit.saturating_sub(out.len() as u32),
            });
            let page = self.call_for_page(op).await?;
            let Some(last) = page.items.last() else {
                return Ok(out);
            };
            from = last.turn.saturating_add(1);
            for item in page.items {
                let checkpoint =
                    CheckpointId(wire::array(&item.key, "a checkpoint id has 32 bytes")?);
                let bytes = verify_manifest(checkpoint, item.bytes)?;
                out.push((TurnNo(item.turn), checkpoint, bytes));
            }
            if !page.more || out.len() >= limit as usize {
                return Ok(out);
            }
        }
    }

    /// Returns the record of the turn with this idempotency key.
    pub async fn turn_by_key(
        &self,
        sandbox: SandboxId,
        key: &str,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        let op = request::Op::TurnByKey(request::TurnByKey {
            sandbox: sandbox_id(sandbox),
            key: key.to_owned(),
        });
        Ok(none_if_not_found(self.call_for_record(op).await)?.map(|b| b.to_vec()))
    }

    /// Returns the record of the turn with this number.
    pub async fn turn_by_number(
        &self,
        sandbox: SandboxId,
        turn: TurnNo,
    ) -> Result<Option<Vec<u8>>, ClientError> {
        let op = request::Op::TurnByNumber(request::TurnByNumber {
            sandbox: sandbox_id(sandbox),
            turn: turn.0,
        });
        Ok(none_if_not_found(self.call_for_record(op).await)?.map(|b| b.to_vec()))
    }

    /// Returns at most `limit` turn records, from turn `from` on. Damaged ones are logged and left
    /// out, so there may be gaps.
    pub async fn turns(
        &self,
        sandbox: SandboxId,
        from: TurnNo,
        limit: u32,
    ) -> Result<Vec<Vec<u8>>, ClientError> {
        let mut out = Vec::new();
        let (mut next, mut left) = (from.0, limit);
        while left > 0 {
            let op = request::Op::Turns(request::FromTurn {
                sandbox: sandbox_id(sandbox),
                from: next,
                limit: left,
            });
            let page = self.call_for_page(op).await?;
            let Some(last) = page.items.last() else {
                break;
            };
            next = last.turn.saturating_add(1);
            left = left.saturating_sub(page.items.len() as u32);
            out.extend(page.items.into_iter().map(|i| i.bytes.to_vec()));
            if !page.more {
                break;
            }
        }
        Ok(out)
    }
}

fn verify_manifest(checkpoint: CheckpointId, bytes: Bytes) -> Result<Vec<u8>, ClientError> {
    if tidepool_proto::manifest::Manifest::id_of(&bytes) != checkpoint {
        return Err(ClientError::new(
            ErrorKind::Corruption,
            format!(
                "the manifest of checkpoint {checkpoint} arrived damaged: its hash does not match"
            ),
        ));
    }
    Ok(bytes.to_vec())
}
