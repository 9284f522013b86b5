//! Waits for the uploads that began before a round, since its fence would refuse their commits.
//!
//! `Collection` calls [`wait_for_uploads`] before it moves the fences. Safety does not depend on
//! the wait. A host renews the session of a living upload every second, so an upload whose session
//! stays unchanged counts as abandoned.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::{GcRound, GroupId};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{SessionState, op};

use crate::context::NodeContext;
use crate::request_error::RequestError;

const FIRST_CHECK: Duration = Duration::from_millis(10);
const LONGEST_CHECK: Duration = Duration::from_millis(200);
/// An upload without a request for this long is abandoned.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// The same while a disk is short of space, and the longest wait then.
const HASTY_IDLE_LIMIT: Duration = Duration::from_secs(3);
const HASTY_GRACE: Duration = Duration::from_secs(60);

/// How long a collection waits for uploads.
#[derive(Debug, Clone)]
pub(super) struct Patience {
    pub(super) grace: Duration,
    /// A disk is short of space. It may be set during the wait.
    pub(super) is_hasty: Arc<AtomicBool>,
}

impl Patience {
    /// Returns the longest wait, and the time after which an upload is abandoned.
    fn read_limits(&self) -> (Duration, Duration) {
        if self.is_hasty.load(Relaxed) {
            (self.grace.min(HASTY_GRACE), HASTY_IDLE_LIMIT)
        } else {
            (self.grace, IDLE_LIMIT)
        }
    }
}

/// The rows of one session in the shards on this node.
#[derive(Default)]
struct OpenSession {
    /// Shards in which it opened before the round.
    older_in: BTreeSet<GroupId>,
    /// Grows with each request of the upload.
    expires_ms: u64,
}

/// Waits until every upload from before `round` has ended or is abandoned, or the patience is over.
/// Returns the number of those that have not ended. Sees only the shards with a replica here.
pub(super) async fn wait_for_uploads(
    context: &Arc<NodeContext>,
    round: GcRound,
    patience: &Patience,
) -> Result<u64, RequestError> {
    let (began, mut pause) = (Instant::now(), FIRST_CHECK);
    let mut renewals: HashMap<Bytes, (u64, Instant)> = HashMap::new();
    loop {
        let list = move |context: &NodeContext| list_older_sessions(context, round);
        let open = context.run_blocking(list).await?;
        let (grace, idle_limit) = patience.read_limits();
        let mut abandoned = Vec::new();
        for (id, session) in &open {
            let now = (session.expires_ms, Instant::now());
            let renewal = renewals.entry(id.clone()).or_insert(now);
            if renewal.0 != session.expires_ms {
                *renewal = now;
            }
            if renewal.1.elapsed() >= idle_limit {
                abandoned.push((id, session));
            }
        }
        if abandoned.len() == open.len() || began.elapsed() >= grace {
            // Otherwise each further collection would wait for them again.
            for (id, session) in abandoned {
                for group in &session.older_in {
                    let session = id.clone();
                    let end = op::Op::EndSession(op::EndSession { session });
                    context.propose_deleting(*group, end).await?;
                }
            }
            return Ok(open.len() as u64);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_CHECK);
    }
}

/// Lists the sessions that opened before a round, by their ids. Ignores damaged rows: waiting for
/// an upload only spares a second one.
fn list_older_sessions(
    context: &NodeContext,
    round: GcRound,
) -> Result<HashMap<Bytes, OpenSession>, RequestError> {
    let mut open: HashMap<Bytes, OpenSession> = HashMap::new();
    let prefix = keys::table(Table::Session);
    for group in context.shard_map.shard_groups() {
        context
            .db
            .scan_state(group, &prefix, &prefix, |key, value| {
                if let Some(row) = value.ok().and_then(|v| SessionState::decode(&v).ok()) {
                    let id = Bytes::copy_from_slice(&key[prefix.len()..]);
                    let session = open.entry(id).or_default();
                    session.expires_ms = session.expires_ms.max(row.expires_ms);
                    session
                        .older_in
                        .extend((row.round < round).then_some(group));
                }
                true
            })?;
    }
    open.retain(|_, session| !session.older_in.is_empty());
    Ok(open)
}
