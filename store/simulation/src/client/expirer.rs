//! A client that ends expired upload sessions.

use tidepool_proto::GroupId;
use tidepool_store_state_machine::op;

use super::{SimClient, Task};
use crate::messages::{Answer, Query};

/// Runs until the world stops its clients.
pub(crate) fn expirer(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(1000, 6000).await;
            let groups: Vec<GroupId> = client.read_map().shard_groups().collect();
            let Some(group) = client.pick(&groups) else {
                continue;
            };
            let Ok(Answer::Sessions(all)) = client.read(group, Query::Sessions).await else {
                continue;
            };
            // All sessions are named: the command ends only those that have expired.
            let sessions: Vec<u8> = all.iter().flat_map(|(id, _)| *id).collect();
            let expire = op::Op::ExpireSessions(op::ExpireSessions {
                sessions: sessions.into(),
            });
            let _ = client.propose(group, expire).await;
        }
    })
}
