//! Pauses or kills the sandboxes whose time is over. `start_gateway` starts the loop on each host,
//! and one host wins each record. See `docs/design/114-old-clusters.md`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::teams::split_team;
use tokio::task::JoinHandle;

use crate::gateway::Gateway;
use crate::record::now_ms;
use crate::sandbox::Sandbox;

const INTERVAL: Duration = Duration::from_secs(1);

/// Reads only the host's index until a sandbox is due.
pub(crate) async fn enforce_timeouts(gateway: Arc<Gateway>) {
    let mut under_way: HashMap<String, JoinHandle<()>> = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        under_way.retain(|_, task| !task.is_finished());
        for name in gateway.directory().index().list_due(now_ms()) {
            under_way.entry(name).or_insert_with_key(|name| {
                let (team, id) = split_team(name);
                let own = team.map_or_else(|| gateway.clone(), |team| gateway.act_for(team, None));
                let sandbox = Sandbox {
                    gateway: own,
                    id: id.into(),
                };
                tasks::spawn(sandbox.enforce_timeout())
            });
        }
    }
}
