//! The lifetime of certificates in options of `tidepool-host` and `tidepool-store`.

use std::time::Duration;

use crate::seconds::parse_time;

const SHORTEST_S: u64 = 10;
const LONGEST_S: u64 = 3650 * 24 * 3600;

/// Parses a time such as `2m` or `90d`. Certificates know only whole seconds.
pub fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = parse_time(text)?;
    if !(SHORTEST_S..=LONGEST_S).contains(&lifetime.as_secs()) {
        return Err("choose a time from 10s to 3650d".into());
    }
    Ok(Duration::from_secs(lifetime.as_secs()))
}
