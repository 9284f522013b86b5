//! The roots that backups are copying. The marker adds them to those of the records.
//!
//! They lie in memory and end by themselves, so a backup that dies leaves nothing behind.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::ChunkName;

use crate::request_error::RequestError;

const LIFETIME: Duration = Duration::from_secs(60);
/// Each takes up to 256 KiB.
const MAX_HOLDS: usize = 512;

struct Hold {
    renewed: Instant,
    roots: Vec<ChunkName>,
}

#[derive(Default)]
pub(super) struct HeldRoots(Mutex<HashMap<[u8; 16], Hold>>);

impl HeldRoots {
    pub(super) fn replace(
        &self,
        token: [u8; 16],
        roots: Vec<ChunkName>,
    ) -> Result<(), RequestError> {
        let mut holds = self.0.lock();
        holds.retain(|other, hold| *other != token && hold.renewed.elapsed() < LIFETIME);
        if roots.is_empty() {
            return Ok(());
        }
        if holds.len() >= MAX_HOLDS {
            let text = format!("backups have reached the limit of {MAX_HOLDS} holds on chunks");
            return Err(RequestError::invalid(text));
        }
        let renewed = Instant::now();
        holds.insert(token, Hold { renewed, roots });
        Ok(())
    }

    pub(super) fn list(&self) -> Vec<ChunkName> {
        let mut holds = self.0.lock();
        holds.retain(|_, hold| hold.renewed.elapsed() < LIFETIME);
        holds.values().flat_map(|h| &h.roots).copied().collect()
    }
}
