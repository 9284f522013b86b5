//! Ends upload sessions that were never closed, so that garbage collection does not wait for them.
//!
//! `Node::start` spawns [`run`].

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::GroupId;
use tidepool_store_state_machine::keys::{Table, table};
use tidepool_store_state_machine::{Command, SessionState, op};

use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(30);
/// Number of sessions that one command ends.
const MAX_SESSIONS: usize = 4096;
const SESSION_ID_BYTES: usize = 16;

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let statuses = context.driver.statuses();
        let led_shards = statuses
            .iter()
            .filter(|s| s.leads && s.group != GroupId::META)
            .map(|s| s.group);
        for group in led_shards {
            let expired = context
                .run_blocking(move |context| find_expired(context, group))
                .await;
            let sessions = match expired {
                Ok(sessions) if sessions.is_empty() => continue,
                Ok(sessions) => sessions,
                Err(e) => {
                    tracing::warn!(group = group.0, error = %e, "cannot read upload sessions");
                    continue;
                }
            };
            let command = Command::from(op::Op::ExpireSessions(op::ExpireSessions {
                sessions: sessions.into(),
            }));
            // The next check repeats a failed command.
            let _ = context.driver.propose(group, command).await;
        }
    }
}

/// Returns the ids of expired sessions, concatenated.
fn find_expired(context: &NodeContext, group: GroupId) -> Result<Vec<u8>, RequestError> {
    let now = now_ms();
    let prefix = table(Table::Session);
    let mut ids = Vec::new();
    context
        .db
        .scan_state(group, &prefix, &prefix, |key, value| {
            let is_expired =
                |v: Vec<u8>| SessionState::decode(&v).is_ok_and(|s| s.expires_ms <= now);
            if value.is_ok_and(is_expired) {
                // A key is the byte of its table, then the session id.
                ids.extend_from_slice(&key[1..]);
            }
            ids.len() < MAX_SESSIONS * SESSION_ID_BYTES
        })?;
    Ok(ids)
}
