//! Leaving a machine that will be taken away: its sandboxes move to other hosts in time. `fleet.rs`
//! drains the host and then calls this, through the API if another host leaves. A cordon and a
//! cloud's notice call this too.

use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::api::{EvacuateHost, Evacuation};
use tidepool_proto::hosts::HostState;
use tokio::time::Instant;

use crate::error::Result;
use crate::events::NewEvent;
use crate::host::Host;
use crate::membership::Membership;
use crate::operations::eviction::save_before_end;

/// This long before the deadline, moves stop waiting for interactive commands, agents and
/// prefetches. They get at least half the time.
const LAST_CALL: Duration = Duration::from_secs(10);
/// A low estimate of the speed at which a host saves memory.
const SAVED_BYTES_PER_SECOND: u64 = 100 << 20;
const MAX_DEADLINE: Duration = Duration::from_secs(24 * 3600);
const POLL: Duration = Duration::from_millis(100);

/// As [`hurry_drain`], and moves also the sandboxes that fit no other host. They wait there for
/// memory, or go on without their processes.
pub(crate) async fn leave_machine(host: &Host, request: &EvacuateHost) -> Result<Evacuation> {
    let _evacuation = host.require_membership()?.moves.begin_evacuation();
    hurry_drain(host, request).await
}

/// Leaves after a notice. Sandboxes that fit no other host run on while that is safe, since a
/// machine that fits may still come. It goes on until it is dropped, also after its `time`.
pub(crate) async fn keep_leaving(host: &Arc<Host>, membership: &Membership, time: Duration) {
    let began = Instant::now();
    let _announced = membership.last_call.announce(choose_last_call(time));
    while began.elapsed() < choose_patience(time, host.room.last_used()) {
        if !host.sandboxes.list_living().is_empty() {
            membership.request_renewal();
        }
        tokio::time::sleep(POLL).await;
    }
    let _evacuation = membership.moves.begin_evacuation();
    let _closure = membership.moves.close();
    loop {
        for sandbox in host.sandboxes.list_living() {
            membership.request_renewal();
            // The others are on their way, or are being saved.
            if membership.moves.find_blocked(sandbox.id).is_some()
                && !membership.is_busy(sandbox.id)
            {
                tasks::spawn(save_before_end(host.clone(), sandbox));
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the part of a notice's time after which sandboxes with so much memory must be saved.
fn choose_patience(time: Duration, memory_bytes: u64) -> Duration {
    let saving = LAST_CALL + Duration::from_secs(memory_bytes / SAVED_BYTES_PER_SECOND);
    time - saving.min(time / 2)
}

fn choose_last_call(time: Duration) -> Instant {
    Instant::now() + choose_patience(time, 0)
}

/// Drains this host, or makes it active again, and tells the `cause` in an event.
pub(crate) async fn change_own_state(host: &Host, state: HostState, cause: &str) -> Result<()> {
    let membership = host.require_membership()?;
    host.store
        .client
        .change_host(membership.id(), state)
        .await?;
    membership.request_renewal();
    let name = host.config.choose_host_name();
    let message = format!("host {name} is now {}: {cause}", state.name());
    let event = NewEvent::new("host.changed", message);
    host.events.note(event.with("state", state.name()));
    Ok(())
}

/// Waits until the sandboxes of this draining host have left, or until the deadline.
/// `departure.rs` moves them, and cuts interactive commands off at the last call.
pub(crate) async fn hurry_drain(host: &Host, request: &EvacuateHost) -> Result<Evacuation> {
    let membership = host.require_membership()?;
    let time = Duration::from_millis(request.deadline_ms).min(MAX_DEADLINE);
    let end = Instant::now() + time;
    let _announced = membership.last_call.announce(choose_last_call(time));
    let here = || {
        let here = host.sandboxes.list_living().into_iter();
        here.map(|s| s.record.name.clone()).collect::<Vec<_>>()
    };
    let before = here().len();
    let remaining = loop {
        let remaining = here();
        let is_empty = remaining.is_empty() && membership.moves.count_waits() == 0;
        if is_empty || Instant::now() >= end {
            break remaining;
        }
        // A renewal brings the assignments that send sandboxes away.
        membership.request_renewal();
        tokio::time::sleep(POLL).await;
    };
    Ok(Evacuation {
        // Includes sandboxes that ended here meanwhile.
        moved: before.saturating_sub(remaining.len()) as u64,
        remaining,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_memory_is_saved_earlier_but_not_before_half_of_the_time() {
        let choose = |time_s, mib: u64| choose_patience(Duration::from_secs(time_s), mib << 20);
        let patience = [(120, 10), (120, 2000), (120, 64_000), (0, 10)].map(|(s, m)| choose(s, m));
        assert_eq!(patience.map(|time| time.as_secs()), [110, 90, 60, 0]);
    }
}
