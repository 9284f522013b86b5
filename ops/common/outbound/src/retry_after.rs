//! The header `Retry-After` (RFC 9110, 10.2.3).

use std::time::{Duration, SystemTime};

use http::HeaderMap;
use http::header::{DATE, RETRY_AFTER};

/// Keeps sums of times from overflowing.
const LONGEST: Duration = Duration::from_secs(366 * 24 * 3600);

/// Returns the pause that a response asks for. A date counts by the server's clock, if it tells it.
pub fn read_retry_after(headers: &HeaderMap) -> Option<Duration> {
    let read = |name| headers.get(name)?.to_str().ok();
    let read_date = |name| httpdate::parse_http_date(read(name)?).ok();
    let pause = match read(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let now = read_date(DATE).unwrap_or_else(SystemTime::now);
            read_date(RETRY_AFTER)?.duration_since(now).ok()?
        }
    };
    Some(pause.min(LONGEST))
}
