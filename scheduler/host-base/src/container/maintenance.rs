//! The loops that serve all containers, as long as the daemon lives.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_inspector::Inspector;

use crate::container::host::ContainerHost;
use crate::container::watched_disks::Look;

/// How often servers and disks are checked, and the inspector is drained.
const INTERVAL: Duration = Duration::from_millis(250);
/// How often disks are searched for lost tables. Each commit does that too.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn start_maintenance(host: &Arc<ContainerHost>) {
    tasks::spawn(keep_checking_servers(host.clone()));
    tasks::spawn(keep_searching_disks(host.clone()));
    // Draining blocks, so it has a thread. Threads outlive the tasks, so it holds a weak handle.
    let inspector = Arc::downgrade(&host.inspector);
    std::thread::spawn(move || keep_draining_logs(&inspector));
}

async fn keep_checking_servers(host: Arc<ContainerHost>) {
    for number in 0..usize::MAX {
        tokio::time::sleep(INTERVAL).await;
        let own = host.clone();
        let _ = tasks::spawn_blocking(move || own.memory.dumps.evict_unused()).await;
        host.memory.page_servers.check_all().await;
        let look = plan_look(&host, number);
        host.watched_disks.kill_failed(&host.runtime, look).await;
    }
}

async fn keep_searching_disks(host: Arc<ContainerHost>) {
    for number in 0..usize::MAX {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let (own, look) = (host.clone(), plan_look(&host, number));
        let search = move || own.watched_disks.search_lost_tables(look);
        let _ = tasks::spawn_blocking(search).await;
    }
}

fn plan_look(host: &ContainerHost, number: usize) -> Look {
    Look {
        number,
        is_space_short: host.disks.space.is_short().unwrap_or(true),
    }
}

/// Keeps a busy turn from overflowing the kernel's logs, which would cost a walk of all its files.
fn keep_draining_logs(inspector: &Weak<Inspector>) {
    while let Some(inspector) = inspector.upgrade() {
        inspector.drain_logs();
        // The sleep must not keep the inspector alive.
        drop(inspector);
        std::thread::sleep(INTERVAL);
    }
}
