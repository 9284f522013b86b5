//! Decides which unsealed records of the store are genuine. `records.rs` asks before it opens one.
//!
//! Releases before sealing wrote them, and a store node can write more. Turn records cannot be
//! replaced, so the upgrade puts a hash of them into their sandbox's sealed record: see
//! `docs/design/55-sealed-records.md`.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{ErrorKind, SandboxId, TurnNo};
use tidepool_store_client::Client;
use tokio::sync::OnceCell;

use crate::error::{HostError, Result};

const TURNS_PER_REQUEST: u32 = 1000;
/// The most refused records that the status names.
const MAX_REFUSED: usize = 20;

/// The hash of all unsealed turn records of a sandbox, as they were at the upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnsDigest(#[serde(with = "hex::serde")] [u8; 32]);

/// The unsealed turn records with which a sandbox's history begins.
pub struct UnsealedTurns {
    /// `None` if there are none.
    pub digest: Option<TurnsDigest>,
    hashes: HashSet<blake3::Hash>,
    /// Kept here, since asking the store by a key in clear would show it every new key.
    by_key: HashMap<String, TurnNo>,
}

impl UnsealedTurns {
    pub async fn read(client: &Client, sandbox: SandboxId) -> Result<Self> {
        let (mut hashes, mut by_key) = (HashSet::new(), HashMap::new());
        let mut all = blake3::Hasher::new();
        // Most sandboxes have none, which their first turn shows.
        let (mut next, mut limit) = (TurnNo(0), 1);
        loop {
            let page = client.turns(sandbox, next, limit).await?;
            let known = hashes.len();
            for stored in page.iter().take_while(|s| !TurnRecord::is_sealed(s)) {
                let (record, hash) = (TurnRecord::decode(stored)?, blake3::hash(stored));
                next = TurnNo(record.turn.0.saturating_add(1));
                all.update(hash.as_bytes());
                hashes.insert(hash);
                by_key.insert(record.key, record.turn);
            }
            if hashes.len() - known < limit as usize {
                break;
            }
            limit = TURNS_PER_REQUEST;
        }
        Ok(Self {
            digest: (!hashes.is_empty()).then(|| TurnsDigest(all.finalize().into())),
            hashes,
            by_key,
        })
    }
}

/// The unsealed turns that a sandbox's record vouches for. They are read when first needed.
struct VouchedTurns {
    digest: TurnsDigest,
    turns: OnceCell<Arc<UnsealedTurns>>,
}

/// The unsealed records that this host accepts, and those that it has refused.
#[derive(Default)]
pub struct Unsealed {
    vouched: Mutex<HashMap<SandboxId, Arc<VouchedTurns>>>,
    refused: Mutex<BTreeSet<String>>,
}

impl Unsealed {
    /// Accepts the unsealed turns of a sandbox, if they have this digest.
    pub(crate) fn vouch_for_turns(&self, sandbox: SandboxId, digest: TurnsDigest) {
        let turns = OnceCell::new();
        let vouched = Arc::new(VouchedTurns { digest, turns });
        self.vouched.lock().insert(sandbox, vouched);
    }

    /// Refuses an unsealed turn record that the upgrade did not find.
    pub(super) async fn check_turn(
        &self,
        client: &Client,
        sandbox: SandboxId,
        stored: &[u8],
    ) -> Result<()> {
        match self.load_turns(client, sandbox).await? {
            Some(turns) if turns.hashes.contains(&blake3::hash(stored)) => Ok(()),
            _ => Err(refuse_turns(sandbox)),
        }
    }

    /// Finds the unsealed turn with an idempotency key.
    pub(super) async fn find_key(
        &self,
        client: &Client,
        sandbox: SandboxId,
        key: &str,
    ) -> Result<Option<TurnNo>> {
        let turns = self.load_turns(client, sandbox).await?;
        Ok(turns.and_then(|turns| turns.by_key.get(key).copied()))
    }

    async fn load_turns(
        &self,
        client: &Client,
        sandbox: SandboxId,
    ) -> Result<Option<Arc<UnsealedTurns>>> {
        let Some(vouched) = self.vouched.lock().get(&sandbox).cloned() else {
            return Ok(None);
        };
        let read = || async {
            let turns = UnsealedTurns::read(client, sandbox).await?;
            if turns.digest != Some(vouched.digest) {
                return Err(refuse_turns(sandbox));
            }
            Ok(Arc::new(turns))
        };
        Ok(Some(vouched.turns.get_or_try_init(read).await?.clone()))
    }

    /// Notes that the record of `what`, a sandbox or an image, was refused.
    pub(super) fn note_refusal(&self, what: &str) {
        let mut refused = self.refused.lock();
        if refused.len() < MAX_REFUSED && refused.insert(what.to_owned()) {
            tracing::warn!(record = what, "refused a record that is not sealed");
        }
    }

    /// Notes that the record of `what` is sealed. Another host may have sealed it meanwhile.
    pub(super) fn forget_refusal(&self, what: &str) {
        self.refused.lock().remove(what);
    }

    /// Returns a warning if records were refused.
    pub fn describe_refusals(&self) -> Option<String> {
        let refused = Vec::from_iter(self.refused.lock().iter().cloned()).join(", ");
        (!refused.is_empty()).then(|| describe_refusal(&refused))
    }
}

fn refuse_turns(sandbox: SandboxId) -> HostError {
    let what = format!("a turn of sandbox {}", sandbox.short());
    HostError::new(ErrorKind::Corruption, describe_refusal(&what))
}

fn describe_refusal(what: &str) -> String {
    format!(
        "refused unsealed records, which a store node can forge: {what}; if an old release wrote \
         them, start tidepool-host once with --seal-records"
    )
}
