//! Before a node deletes a replica that has left its group, it reads each body from the leader, and
//! pushes the bodies that the leader cannot read. See `docs/design/13-group-membership.md`.
//!
//! `transport` runs this for the driver.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use tidepool_basics::tasks;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::LogIndex;
use tidepool_store_state_machine::keys::{self, Table};

use super::Peers;
use super::requests::request_bodies;
use crate::storage::bodies::LocalBodies;
use crate::storage::db::{Db, DbError};

/// So many chunks are checked together.
const PAGE: usize = 256;
/// The tries for one page. The next hand-over begins with the first page again.
const TRIES: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct HandOver {
    pub(super) peers: Peers,
    pub(super) db: Db,
    pub(super) bodies: LocalBodies,
    pub(super) leader: NodeId,
    pub(super) group: GroupId,
    /// The leader has applied the log so far, so a chunk without a row there is collected.
    pub(super) up_to: LogIndex,
}

impl HandOver {
    pub(super) async fn run(&self) -> Result<(), String> {
        let mut after = None;
        loop {
            let (db, group) = (self.db.clone(), self.group);
            let names = run_blocking(move || list_chunks(&db, group, after)).await?;
            let Some(last) = names.last() else {
                return Ok(());
            };
            after = Some(*last);
            self.hand_page_over(names).await?;
        }
    }

    async fn hand_page_over(&self, mut names: Vec<ChunkName>) -> Result<(), String> {
        let mut failure = String::new();
        for _ in 0..TRIES {
            match self.push_lacking(&names).await {
                Ok(pushed) if pushed.is_empty() => return Ok(()),
                // A push may be dropped, so only the next reading proves that it has arrived.
                Ok(pushed) => (names, failure) = (pushed, "it does not store them".to_owned()),
                Err(why) => failure = why,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(failure)
    }

    /// Returns the chunks that are whole here, and that the leader needs and cannot read.
    async fn push_lacking(&self, mut names: &[ChunkName]) -> Result<Vec<ChunkName>, String> {
        let (leader, group) = (self.leader, self.group);
        let mut pushed = Vec::new();
        while !names.is_empty() {
            let answer =
                request_bodies(&self.peers, leader.0, group.0, self.up_to.0, names).await?;
            let found = answer.found.iter().map(|(name, _)| name);
            let settled: HashSet<_> = found.chain(&answer.gone).collect();
            let (covered, rest) = names.split_at(answer.covered);
            for name in covered.iter().filter(|name| !settled.contains(name)) {
                if let Some(body) = self.read_whole_body(*name).await? {
                    tracing::warn!(chunk = %name, %leader, "handing over a body");
                    self.peers.push(leader, *name, &body);
                    pushed.push(*name);
                }
            }
            names = rest;
        }
        Ok(pushed)
    }

    async fn read_whole_body(&self, name: ChunkName) -> Result<Option<Bytes>, String> {
        let store = self.bodies.store.clone();
        run_blocking(move || match store.get(&name) {
            Err(DbError::Corruption(_)) => Ok(None),
            read => read,
        })
        .await
    }
}

fn list_chunks(
    db: &Db,
    group: GroupId,
    after: Option<ChunkName>,
) -> Result<Vec<ChunkName>, DbError> {
    let (prefix, mut names) = (keys::table(Table::Chunk), Vec::new());
    let from = after.as_ref().map_or_else(|| prefix.clone(), keys::chunk);
    db.scan_state(group, &prefix, &from, |key, _| {
        let name = key[prefix.len()..].try_into().map(ChunkName).ok();
        names.extend(name.filter(|_| name != after));
        names.len() < PAGE
    })?;
    Ok(names)
}

async fn run_blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, DbError> + Send + 'static,
) -> Result<T, String> {
    let result = tasks::spawn_blocking(read).await;
    (result.map_err(|e| e.to_string())?).map_err(|e| e.to_string())
}
