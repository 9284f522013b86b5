//! Calls with which hosts create, take over, read and remove sandboxes, and ask a node its status.

use bytes::Bytes;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{Epoch, ErrorKind, SandboxId};

use super::Client;
use super::requests::{log_damaged_records, sandbox_id};
use crate::error::ClientError;
use crate::records::{SandboxRecord, StoreStatus, sandbox_record, store_status};

impl Client {
    /// Returns the status of one node: the first that answers.
    pub async fn status(&self) -> Result<StoreStatus, ClientError> {
        let op = request::Op::Status(request::Status {});
        store_status(self.router.call(op).await?)
    }

    /// Creates a sandbox with epoch 1. A taken name is a conflict.
    pub async fn create_sandbox(
        &self,
        sandbox: SandboxId,
        name: &str,
        meta: Vec<u8>,
    ) -> Result<Epoch, ClientError> {
        let op = request::Op::CreateSandbox(request::CreateSandbox {
            id: sandbox_id(sandbox),
            name: name.to_owned(),
            meta: meta.into(),
        });
        self.call_for_epoch(op).await
    }

    /// Takes a sandbox over with a new, higher epoch. This fences its previous holder.
    ///
    /// `assignment` is the version of the assignment on which the caller acts, or 0 without one.
    pub async fn acquire_sandbox(
        &self,
        sandbox: SandboxId,
        assignment: u64,
    ) -> Result<Epoch, ClientError> {
        let op = request::Op::AcquireSandbox(request::AcquireSandbox {
            id: sandbox_id(sandbox),
            // The store recognizes a resent request by this token and returns the same epoch.
            token: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
            assignment,
        });
        self.call_for_epoch(op).await
    }

    /// Replaces the metadata of a sandbox.
    pub async fn update_sandbox_meta(
        &self,
        sandbox: SandboxId,
        epoch: Epoch,
        meta: Vec<u8>,
    ) -> Result<(), ClientError> {
        let meta = Bytes::from(meta);
        loop {
            let Some(current) = self.load_sandbox(sandbox).await? else {
                return Err(ClientError::new(
                    ErrorKind::NotFound,
                    format!("there is no sandbox {sandbox}"),
                ));
            };
            let op = request::Op::UpdateSandboxMeta(request::UpdateSandboxMeta {
                id: sandbox_id(sandbox),
                epoch: epoch.0,
                version: current.version,
                meta: meta.clone(),
            });
            match self.call_for_ack(op).await {
                // Another update of the same holder came first: retry on top of it.
                Err(e) if e.kind() == ErrorKind::Conflict => {}
                other => return other,
            }
        }
    }

    /// Replaces the metadata of a sandbox, unless it or its holder has changed since it was read.
    pub async fn swap_sandbox_meta(
        &self,
        read: &SandboxRecord,
        meta: Vec<u8>,
    ) -> Result<(), ClientError> {
        let op = request::Op::UpdateSandboxMeta(request::UpdateSandboxMeta {
            id: sandbox_id(read.id),
            epoch: read.epoch.0,
            version: read.meta_version,
            meta: meta.into(),
        });
        self.call_for_ack(op).await
    }

    /// Removes a sandbox with its turns, checkpoints and name.
    pub async fn remove_sandbox(
        &self,
        sandbox: SandboxId,
        epoch: Epoch,
    ) -> Result<(), ClientError> {
        let op = request::Op::RemoveSandbox(request::RemoveSandbox {
            id: sandbox_id(sandbox),
            epoch: epoch.0,
        });
        self.call_for_ack(op).await
    }

    /// Returns the record of a sandbox.
    pub async fn sandbox(&self, sandbox: SandboxId) -> Result<Option<SandboxRecord>, ClientError> {
        match self.load_sandbox(sandbox).await? {
            Some(s) => Ok(Some(sandbox_record(s)?)),
            None => Ok(None),
        }
    }

    async fn load_sandbox(
        &self,
        sandbox: SandboxId,
    ) -> Result<Option<response::Sandbox>, ClientError> {
        let op = request::Op::Sandbox(request::Sandbox {
            id: sandbox_id(sandbox),
        });
        match self.router.call(op).await? {
            response::Op::Sandboxes(mut page) => Ok(page.items.pop()),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Returns the records of all sandboxes. Damaged ones are logged and left out.
    pub async fn sandboxes(&self) -> Result<Vec<SandboxRecord>, ClientError> {
        let mut out = Vec::new();
        let mut after = Bytes::new();
        loop {
            let op = request::Op::Sandboxes(request::After { after });
            let page = match self.router.call(op).await? {
                response::Op::Sandboxes(page) => page,
                _ => return Err(ClientError::unexpected_reply()),
            };
            log_damaged_records(page.damaged);
            for item in page.items {
                out.push(sandbox_record(item)?);
            }
            if page.next.is_empty() {
                return Ok(out);
            }
            after = page.next;
        }
    }
}
