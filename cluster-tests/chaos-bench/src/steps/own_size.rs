//! Sandboxes that see their own size. Each check of their state also counts their CPUs.

use tidepool_cluster_tests::api::calls;

use crate::plan::model::Sandbox;
use crate::plan::script::{Action, GROUP, OWN_SIZE};
use crate::violation::Checked;
use crate::world::World;

/// Returns the variable with which the workload fails unless it finds that many CPUs.
///
/// The services of a group have their own limits, and a microVM has its own kernel.
pub(super) fn expect_cpus(
    world: &World,
    sandbox: &Sandbox,
    action: Action,
) -> Checked<Option<String>> {
    let has = |option| sandbox.has_option(option);
    if action != Action::Check || !has(OWN_SIZE) || has(GROUP) || has("--isolation=vm") {
        return Ok(None);
    }
    let shown = world.ask_about(sandbox, |api| api.ask(calls::show_sandbox(&sandbox.name)))?;
    let count = shown.limits.cpu_millis.unwrap_or(0).div_ceil(1000);
    Ok(Some(format!("CPUS={count}")))
}
