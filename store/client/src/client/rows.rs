//! The rows of sandboxes and domains, and the reservations of teams.

use std::collections::BTreeMap;

use tidepool_proto::reservations::{Reservation, decode_items};
use tidepool_proto::wire::request::{ChangeReservations, Op, ReadReservations, ReadRows, WriteRow};
use tidepool_proto::{Epoch, SandboxId, wire};

use super::Client;
use super::requests::sandbox_id;
use crate::error::ClientError;

impl Client {
    /// Stores or deletes a row of a sandbox or, without one, of this client's domain.
    pub async fn write_row(
        &self,
        holder: Option<(SandboxId, Epoch)>,
        mut row: WriteRow,
    ) -> Result<(), ClientError> {
        if let Some((id, epoch)) = holder {
            (row.sandbox, row.epoch) = (sandbox_id(id), epoch.0);
        }
        self.call_for_ack(Op::WriteRow(row)).await
    }

    /// Lists the rows whose keys begin with `prefix`.
    pub async fn read_rows(
        &self,
        sandbox: Option<SandboxId>,
        prefix: &str,
        with_attachments: bool,
    ) -> Result<Vec<WriteRow>, ClientError> {
        let mut rows = Vec::<WriteRow>::new();
        loop {
            let request = ReadRows {
                sandbox: sandbox.map(sandbox_id).unwrap_or_default(),
                prefix: prefix.to_owned(),
                after: rows.last().map(|row| row.key.clone()).unwrap_or_default(),
                with_attachments,
            };
            let page = self.call_for_page(Op::ReadRows(request)).await?;
            for item in page.items {
                rows.push(wire::decode(item.bytes).map_err(|_| ClientError::unexpected_reply())?);
            }
            if !page.more {
                return Ok(rows);
            }
        }
    }

    pub async fn change_reservations(&self, change: ChangeReservations) -> Result<(), ClientError> {
        self.call_for_ack(Op::ChangeReservations(change)).await
    }

    /// Lists the reservations of a team that the store sums up.
    pub async fn read_reservations(
        &self,
        team: &str,
    ) -> Result<BTreeMap<SandboxId, Reservation>, ClientError> {
        let op = Op::ReadReservations(ReadReservations { team: team.into() });
        match self.router.call(op).await? {
            wire::response::Op::Record(items) => Ok(decode_items(&items)?),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Reads one row with its attachment.
    pub async fn read_row(
        &self,
        sandbox: Option<SandboxId>,
        key: &str,
    ) -> Result<Option<WriteRow>, ClientError> {
        let rows = self.read_rows(sandbox, key, true).await?;
        Ok(rows.into_iter().find(|row| row.key == key))
    }
}
