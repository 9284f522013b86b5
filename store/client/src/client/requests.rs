//! Helpers of the methods of [`Client`]: encoded ids, and calls by the type of their reply.

use std::collections::HashSet;

use bytes::Bytes;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ChunkName, Epoch, ErrorKind, SandboxId};

use super::Client;
use crate::error::ClientError;

/// Encodes a sandbox id for the wire.
pub(super) fn sandbox_id(id: SandboxId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

/// Turns a "not found" error into `None`.
pub(super) fn none_if_not_found<T>(
    result: Result<T, ClientError>,
) -> Result<Option<T>, ClientError> {
    match result {
        Ok(v) => Ok(Some(v)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Removes repeated names and keeps the order.
pub(super) fn unique_names(names: &[ChunkName]) -> Vec<ChunkName> {
    let mut seen = HashSet::with_capacity(names.len());
    names.iter().copied().filter(|n| seen.insert(*n)).collect()
}

impl Client {
    /// Asks a question whose response is a record, empty for no.
    pub(super) async fn call_for_flag(&self, op: request::Op) -> Result<bool, ClientError> {
        Ok(!self.call_for_record(op).await?.is_empty())
    }

    pub(super) async fn call_for_ack(&self, op: request::Op) -> Result<(), ClientError> {
        match self.router.call(op).await? {
            response::Op::Done(_) => Ok(()),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    pub(super) async fn call_for_epoch(&self, op: request::Op) -> Result<Epoch, ClientError> {
        match self.router.call(op).await? {
            response::Op::Epoch(e) => Ok(Epoch(e)),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    pub(super) async fn call_for_found(
        &self,
        op: request::Op,
    ) -> Result<response::Found, ClientError> {
        match self.router.call(op).await? {
            response::Op::Found(found) => Ok(found),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    pub(super) async fn call_for_record(&self, op: request::Op) -> Result<Bytes, ClientError> {
        match self.router.call(op).await? {
            response::Op::Record(bytes) => Ok(bytes),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    pub(super) async fn call_for_page(
        &self,
        op: request::Op,
    ) -> Result<response::Records, ClientError> {
        match self.router.call(op).await? {
            response::Op::Records(page) => {
                log_damaged_records(page.damaged);
                Ok(page)
            }
            _ => Err(ClientError::unexpected_reply()),
        }
    }
}

/// Logs how many records a list lacks. Reading such a record by its id or name fails as corruption.
pub(super) fn log_damaged_records(damaged: u32) {
    if damaged > 0 {
        tracing::error!(damaged, "the store left damaged records out of a list");
    }
}
