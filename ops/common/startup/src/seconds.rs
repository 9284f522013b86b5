//! Times in options that are stored as whole seconds.

/// Parses a time such as `90d`, and rounds it up to seconds.
pub fn parse_seconds(text: &str) -> Result<u32, String> {
    let time = humantime::parse_duration(text).map_err(|e| e.to_string())?;
    u32::try_from(time.as_millis().div_ceil(1000)).map_err(|_| "choose at most 136y".into())
}
