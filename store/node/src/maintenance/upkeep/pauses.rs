//! Tells a person why nothing expires: the present pause, and a wrong clock. `report` calls this.

use std::time::Duration;

use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::store::ExpiryPause;
use tidepool_store_client::operator::health::{CLOCK_REMEDY, describe_wrong_clock};
use tidepool_store_state_machine::deadline::PAUSE_MS;
use tidepool_store_state_machine::retention::RetentionRules;
use tidepool_store_state_machine::rule_changes::RuleChanges;

use crate::context::NodeContext;
use crate::request_error::RequestError;

/// Returns the pause of this node's deletions. A node that leads no group deletes nothing.
pub(super) fn find_pause(
    context: &NodeContext,
    rules: &RetentionRules,
) -> Result<Option<ExpiryPause>, RequestError> {
    let longest_ms = rules.find_longest_whole_time().min(PAUSE_MS);
    if longest_ms == 0 || !context.driver.statuses().iter().any(|group| group.leads) {
        return Ok(None);
    }
    let (cause, left_ms) = match context.time.read() {
        None => ("no_agreed_time", None),
        Some(time) => {
            let by_outage = longest_ms.saturating_sub(time.steady_ms);
            let by_change = RuleChanges::load(&context.meta())?.find_pause_ms(rules, &time);
            match (by_outage, by_change) {
                (0, 0) => return Ok(None),
                _ if by_change > by_outage => ("rule_change", Some(by_change)),
                _ if time.has_jumped => ("clock_jump", Some(by_outage)),
                _ => ("outage", Some(by_outage)),
            }
        }
    };
    Ok(Some(ExpiryPause {
        cause: cause.to_owned(),
        ends_in_s: left_ms.map(|ms| Duration::from_millis(ms + 999).as_secs()),
    }))
}

/// Each node judges its own clock.
pub(super) fn describe_clock(context: &NodeContext, node: &str) -> Option<Condition> {
    let clocks = context.time.read_clocks();
    match clocks.agreed {
        Some(time) => describe_wrong_clock(node, clocks.wall_ms, time.latest_ms),
        None => context.time.is_disputed().then(|| {
            let message = format!(
                "no majority of the store's nodes confirms the clock of {node}, so nothing expires"
            );
            ConditionKind::ClockWrong.raise(node, message, CLOCK_REMEDY)
        }),
    }
}
