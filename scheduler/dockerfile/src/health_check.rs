//! Reads the flags of `HEALTHCHECK`. Groups run the check when they start a service.

use tidepool_proto::api::groups::HealthCheck;

use crate::error::{DockerfileError, Result};
use crate::flags::Flags;

/// Returns a check without its command. A zero stands for the default, as in Docker.
pub(crate) fn take_schedule(flags: &mut Flags) -> Result<HealthCheck> {
    let mut take_millis = |name: &str| -> Result<Option<u64>> {
        let Some(text) = flags.take(name)? else {
            return Ok(None);
        };
        let faulty = || DockerfileError::invalid(format!("--{name}={text:.40} is no duration"));
        // Docker refuses `1M`, which the library reads as a month.
        let time = humantime::parse_duration(&text).ok();
        let time = time.filter(|_| !text.contains('M')).ok_or_else(faulty)?;
        Ok(u64::try_from(time.as_millis()).ok().filter(|ms| *ms > 0))
    };
    let mut check = HealthCheck {
        interval_ms: take_millis("interval")?,
        timeout_ms: take_millis("timeout")?,
        start_period_ms: take_millis("start-period")?,
        start_interval_ms: take_millis("start-interval")?,
        ..HealthCheck::default()
    };
    if let Some(text) = flags.take("retries")? {
        let faulty = |_| DockerfileError::invalid(format!("--retries={text:.40} is no count"));
        check.retries = Some(text.parse::<u32>().map_err(faulty)?).filter(|count| *count > 0);
    }
    Ok(check)
}
