//! Gives rules to a sandbox that was created without any, while it runs. The API calls this before
//! it replaces the rules of a sandbox.

use std::sync::Arc;

use tidepool_proto::api::egress::EgressPolicy;
use tidepool_runtime::Network;

use crate::egress::Past;
use crate::egress::trust::install_authority;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::egress::apply_policy;
use crate::sandbox::proxy::RunningEgress;
use crate::sandbox::{Sandbox, TurnState};

/// Filters a sandbox by `policy`, unless it is filtered. Its connections to the outside end.
pub(crate) async fn ensure_filtered(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    policy: &EgressPolicy,
) -> Result<()> {
    if sandbox.egress().is_some() {
        return Ok(());
    }
    // A start reads the rules under this lock.
    let mut state = sandbox.lock_turn_state().await;
    if state
        .running
        .as_ref()
        .is_some_and(|r| r.local.paused && r.egress.is_none())
    {
        let text = format!("{} is paused; resume it first", sandbox.record.name);
        return Err(HostError::conflict(text));
    }
    store_rules(host, sandbox, &state, policy).await?;
    let Some(running) = state.running.as_mut().filter(|r| r.egress.is_none()) else {
        return Ok(());
    };
    let parts = (&running.local, running.proxy.as_ref());
    let started = RunningEgress::start(host, sandbox, &running.instance, parts, Past::default());
    running.egress = started.await?;
    let installed = install_authority(host, sandbox, running).await;
    sandbox.publish(&state);
    installed
}

async fn store_rules(
    host: &Host,
    sandbox: &Sandbox,
    state: &TurnState,
    policy: &EgressPolicy,
) -> Result<()> {
    let (stored, mut filtered) = sandbox.in_store(&host.store).load_record().await?;
    if filtered.egress.is_some() {
        return Ok(());
    }
    if filtered.spec.network == Network::None {
        let text = format!("{} has no network, so it cannot have rules", filtered.name);
        return Err(HostError::conflict(text));
    }
    apply_policy(host, &mut filtered, policy.clone(), true).await?;
    (host.ready).discard_all_of(sandbox.id, "the sandbox has got rules");
    let epoch = state.running.as_ref().map_or(stored.epoch, |_| state.epoch);
    let updated = sandbox
        .in_store(&host.store)
        .update_record(epoch, |record, _| {
            if record.egress.is_none() {
                record.take_rules_of(&filtered);
            }
        });
    updated.await
}
