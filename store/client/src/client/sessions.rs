//! The names of the open upload sessions, so that the end of one is written only to its shards.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tidepool_proto::{ChunkName, SessionId};
use tokio::time::Instant;

/// A session with more names than this has most shards anyway.
const MAX_NAMES: usize = 256;

struct OpenSession {
    /// `None` once there are too many.
    names: Option<Vec<ChunkName>>,
    used: Instant,
}

#[derive(Default)]
pub(super) struct OpenSessions(Mutex<HashMap<SessionId, OpenSession>>);

impl OpenSessions {
    fn lock(&self) -> MutexGuard<'_, HashMap<SessionId, OpenSession>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes names that are about to be sent. Forgets sessions that were unused for `ttl`.
    pub(super) fn add<'a>(
        &self,
        session: SessionId,
        names: impl ExactSizeIterator<Item = &'a ChunkName>,
        ttl: Duration,
    ) {
        let (mut open, now) = (self.lock(), Instant::now());
        if !open.contains_key(&session) {
            open.retain(|_, other| now - other.used < ttl);
        }
        let known = open.entry(session).or_insert(OpenSession {
            names: Some(Vec::new()),
            used: now,
        });
        known.used = now;
        match &mut known.names {
            Some(all) if all.len() + names.len() <= MAX_NAMES => all.extend(names),
            all => *all = None,
        }
    }

    /// Forgets a session and returns its names. Empty if they are unknown.
    pub(super) fn take(&self, session: SessionId) -> Vec<ChunkName> {
        let known = self.lock().remove(&session);
        known.and_then(|known| known.names).unwrap_or_default()
    }
}
