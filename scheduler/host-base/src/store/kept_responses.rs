//! The responses to requests with the header `Idempotency-Key`, as rows in the store.
//! `api/keyed_requests.rs` calls this. See `docs/design/111-restarted-trainers.md`.

use serde::{Deserialize, Serialize};
use tidepool_proto::{ErrorKind, SandboxId};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::store::transfer::Store;

/// A response that belongs to no sandbox is kept for at least 30 days.
const KEPT_MS: u64 = 30 * 24 * 60 * 60 * 1000;

#[derive(Serialize, Deserialize)]
pub struct KeptResponse {
    /// The route of the request, and its client's digest of the rest.
    pub request: String,
    pub content_type: String,
    /// A document, or the last line of a stream.
    pub body: String,
    /// The status is 404.
    pub has_found_nothing: bool,
    pub at_ms: u64,
}

/// The place of one key's response. The rows of a sandbox go with that sandbox.
pub struct ResponseRow {
    sandbox: Option<SandboxId>,
    /// Each new row of the domain looks for expired rows with the same prefix.
    prefix: String,
    name: String,
}

impl Store {
    pub fn locate_response(
        &self,
        sandbox: Option<SandboxId>,
        team: Option<&str>,
        key: &str,
    ) -> ResponseRow {
        let team = team.filter(|_| sandbox.is_none()).unwrap_or_default();
        let place = format!("{team}/{key}");
        let hash = hex::encode(
            self.key
                .derive("tidepool v1 kept response", place.as_bytes()),
        );
        let prefix = format!("response/{}/", &hash[..2]);
        ResponseRow {
            sandbox,
            name: format!("{prefix}{}", &hash[2..34]),
            prefix,
        }
    }

    pub async fn find_response(&self, row: &ResponseRow) -> Result<Option<KeptResponse>> {
        let found = self.client.read_row(row.sandbox, &row.name).await?;
        found.map(|found| self.open_row(&found)).transpose()
    }

    /// Keeps the first response of a key. Fails with `NotFound` if its sandbox is gone.
    pub async fn keep_response(&self, row: &ResponseRow, new: &KeptResponse) -> Result<()> {
        let sealed = self.seal_row(row.name.clone(), 1, new);
        loop {
            let holder = match row.sandbox {
                Some(id) => match self.client.sandbox(id).await? {
                    Some(stored) => Some((id, stored.epoch)),
                    None => return Err(HostError::not_found(format!("sandbox {id} was removed"))),
                },
                None => None,
            };
            let written = self.client.write_row(holder, sealed.clone()).await;
            match written.map_err(HostError::from) {
                Err(e) if e.kind == ErrorKind::Fenced => continue,
                Err(e) if e.kind == ErrorKind::Conflict => match self.find_response(row).await? {
                    // The same request has come twice.
                    Some(first) if first.request == new.request => {}
                    Some(_) => return Err(HostError::conflict("another request has taken it")),
                    None => return Err(e),
                },
                written => written?,
            }
            return self.remove_old_responses(row).await;
        }
    }

    async fn remove_old_responses(&self, beside: &ResponseRow) -> Result<()> {
        if beside.sandbox.is_none() {
            for row in self.client.read_rows(None, &beside.prefix, false).await? {
                if self.open_row::<KeptResponse>(&row)?.at_ms + KEPT_MS < now_ms() {
                    self.remove_domain_row(row.key).await?;
                }
            }
        }
        Ok(())
    }
}
