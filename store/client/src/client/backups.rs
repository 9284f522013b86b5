//! Calls for backups: lists that tell of damaged records instead of leaving them out in silence,
//! and the import of sandboxes.

use bytes::Bytes;
use tidepool_proto::wire::{self, request, response};
use tidepool_proto::{ChunkName, Epoch, ErrorKind, SandboxId, TurnNo};

use super::Client;
use super::requests::sandbox_id;
use crate::error::ClientError;

/// All sandboxes and images that a client can see.
#[derive(Debug, Default)]
pub struct Inventory {
    /// Their names and ids.
    pub sandboxes: Vec<(String, SandboxId)>,
    /// Their names and records.
    pub images: Vec<(String, Bytes)>,
    /// The number of further ones whose records are damaged.
    pub damaged: u32,
}

/// The records of a sandbox that are sorted by turn.
#[derive(Debug, Clone, Copy)]
pub enum HistoryTable {
    Turns,
    Manifests,
}

/// Records of one [`HistoryTable`].
#[derive(Debug)]
pub struct HistoryPage {
    pub records: Vec<(TurnNo, Bytes)>,
    /// The start of the next page, unless this is the last one.
    pub next: Option<TurnNo>,
}

impl Client {
    pub async fn take_inventory(&self) -> Result<Inventory, ClientError> {
        let mut all = Inventory::default();
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let op = request::Op::Sandboxes(request::After { after });
            let response::Op::Sandboxes(page) = self.router.call(op).await? else {
                return Err(ClientError::unexpected_reply());
            };
            all.damaged += page.damaged;
            for item in page.items {
                let id = SandboxId(wire::array(&item.id, "a sandbox id has 16 bytes")?);
                all.sandboxes.push((item.name, id));
            }
            next = Some(page.next).filter(|next| !next.is_empty());
        }
        next = Some(Bytes::new());
        while let Some(after) = next {
            let op = request::Op::Images(request::After { after });
            let page = self.call_for_page(op).await?;
            all.damaged += page.damaged;
            let last = page.items.last().filter(|_| page.more);
            next = last.map(|item| item.key.clone());
            for item in page.items {
                let name = String::from_utf8(item.key.to_vec());
                let name = name.map_err(|_| ClientError::unexpected_reply())?;
                all.images.push((name, item.bytes));
            }
        }
        Ok(all)
    }

    /// Reads the records from a turn on. A damaged one fails the call.
    pub async fn read_history_page(
        &self,
        sandbox: SandboxId,
        table: HistoryTable,
        from: TurnNo,
    ) -> Result<HistoryPage, ClientError> {
        let range = request::FromTurn {
            sandbox: sandbox_id(sandbox),
            from: from.0,
            limit: u32::MAX,
        };
        let op = match table {
            HistoryTable::Turns => request::Op::Turns(range),
            HistoryTable::Manifests => request::Op::Manifests(range),
        };
        let page = self.call_for_page(op).await?;
        if page.damaged > 0 {
            let text = format!("sandbox {sandbox} has damaged records from turn {from} on");
            return Err(ClientError::new(ErrorKind::Corruption, text));
        }
        let last = page.items.last().filter(|_| page.more);
        let next = last.map(|item| TurnNo(item.turn.saturating_add(1)));
        let records = page.items.into_iter().map(|i| (TurnNo(i.turn), i.bytes));
        Ok(HistoryPage {
            records: records.collect(),
            next,
        })
    }

    /// Asks collections to spare `roots` and all chunks below them for a minute. Replaces the
    /// earlier hold with this token.
    pub async fn hold_chunks(
        &self,
        token: [u8; 16],
        roots: &[ChunkName],
    ) -> Result<(), ClientError> {
        let op = request::Op::HoldChunks(request::HoldChunks {
            token: Bytes::copy_from_slice(&token),
            names: wire::join_names(roots),
        });
        self.call_for_ack(op).await
    }

    /// Returns whether the note of [`Client::mark_stopped`] holds for a sandbox.
    pub async fn is_stopped(&self, sandbox: SandboxId) -> Result<bool, ClientError> {
        let id = sandbox_id(sandbox);
        self.call_for_flag(request::Op::IsStopped(request::Sandbox { id }))
            .await
    }

    /// Begins the import of a sandbox, and returns the epoch for [`Client::import_history`].
    pub async fn import_sandbox(
        &self,
        sandbox: request::ImportSandbox,
    ) -> Result<Epoch, ClientError> {
        let op = request::Op::ImportSandbox(sandbox);
        self.call_for_epoch(op).await
    }

    /// Adds rows to an import, or finishes it. All puts of their chunks must have returned before.
    pub async fn import_history(&self, part: request::ImportHistory) -> Result<(), ClientError> {
        self.call_for_ack(request::Op::ImportHistory(part)).await
    }
}
