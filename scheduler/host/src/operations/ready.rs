//! Requests for ready instances, and the loops that remove those instances. The API and
//! `daemon/chores.rs` call this.

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::ErrorKind;
use tidepool_proto::api::{KeepReady, ReadyInfo};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::ready::order::{Order, Purpose, Source};
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::fork::order_plain_fork;
use crate::operations::uses::note_use;

const MAX_FORKS: u32 = 32;
const DEFAULT_TTL_S: u32 = 300;
const MAX_TTL_S: u32 = 3600;
/// The time between two looks at the host's memory, disk and state.
const HOST_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two searches for checkpoints that were removed.
const STORE_INTERVAL: Duration = Duration::from_secs(2);

/// Sets the number of ready instances of a checkpoint, and waits for their restores.
pub(crate) async fn keep_ready(
    host: &Host,
    name: &SandboxRef,
    which: &str,
    request: KeepReady,
) -> Result<ReadyInfo> {
    let time = check_request(request)?;
    let sandbox = host.sandboxes.find(name)?;
    note_use(host, sandbox.id).await?;
    sandbox.wait_for_deferred_checkpoint().await;
    let (checkpoint, manifest) = host.store.resolve_checkpoint(sandbox.id, which).await?;
    let [of_fork, of_rollback] = [Purpose::Fork, Purpose::Rollback].map(|purpose| Source {
        sandbox: sandbox.id,
        checkpoint,
        purpose,
    });
    let mut stocks = Vec::new();
    if request.rollback == Some(true) {
        let mut state = sandbox.lock_turn_state().await;
        sandbox.running_here(&mut state)?;
        let record = sandbox.present_record();
        let plan = host.plan_restore(&record, manifest.clone(), false)?;
        let order = Order::new(host, of_rollback, &record, &plan.manifest)?;
        stocks.push(host.ready.set_stock(&order, &sandbox, 1, time));
    }
    if let Some(count @ 1..) = request.forks {
        let order = order_plain_fork(host, &sandbox, of_fork, manifest).await?;
        stocks.push(host.ready.set_stock(&order, &sandbox, count as usize, time));
    }
    let is_released = |own| {
        (own == of_fork && request.forks == Some(0))
            || (own == of_rollback && request.rollback == Some(false))
    };
    let removal = host
        .ready
        .discard_if("a request has released it", is_released);
    removal.wait().await;
    let mut shortfall = None;
    for stock in stocks {
        shortfall = shortfall.or(stock.wait().await);
    }
    Ok(ReadyInfo {
        checkpoint,
        forks: host.ready.count(of_fork) as u32,
        rollback: host.ready.count(of_rollback) > 0,
        shortfall,
    })
}

/// Returns the time for which the request's instances wait.
fn check_request(request: KeepReady) -> Result<Duration> {
    let ttl_s = request.ttl_s.unwrap_or(DEFAULT_TTL_S);
    let text = if request.forks > Some(MAX_FORKS) {
        format!("at most {MAX_FORKS} instances of a checkpoint wait for forks")
    } else if !(1..=MAX_TTL_S).contains(&ttl_s) {
        format!("a ready instance waits for 1 to {MAX_TTL_S} seconds, not for {ttl_s}")
    } else if request.ttl_s.is_some() && (request.forks, request.rollback) == (None, None) {
        "a time to live needs a number of forks, or a rollback".into()
    } else {
        return Ok(Duration::from_secs(ttl_s.into()));
    };
    Err(HostError::invalid(text))
}

/// Discards ready instances that nobody can use or afford, as long as the daemon lives.
pub(crate) async fn keep_discarding_ready(host: Arc<Host>) {
    let watch_host = async {
        loop {
            tokio::time::sleep(HOST_INTERVAL).await;
            host.ready.discard_unwanted();
        }
    };
    let watch_store = async {
        loop {
            tokio::time::sleep(STORE_INTERVAL).await;
            for (sandbox, checkpoint) in host.ready.list_checkpoints() {
                let found = host.store.manifest(sandbox, checkpoint).await;
                if found.is_err_and(|e| e.kind == ErrorKind::NotFound) {
                    let is_own = |own: Source| own.checkpoint == checkpoint;
                    host.ready.discard_if("its checkpoint was removed", is_own);
                }
            }
        }
    };
    tokio::join!(watch_host, watch_store);
}
