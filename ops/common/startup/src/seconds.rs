//! Times in options.

use std::io::Write;
use std::sync::Once;
use std::time::Duration;

/// Parses a time such as `90s` or `2h 30m`. Warns of `M`, which means months.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    // A daemon parses its options twice.
    static WARNING: Once = Once::new();
    let time = humantime::parse_duration(text).map_err(|e| e.to_string())?;
    if has_bare_months(text) {
        let advice = "write m for minutes, or months to keep that meaning";
        let warn = || {
            writeln!(
                std::io::stderr(),
                "warning: M in {text:?} means months; {advice}"
            )
        };
        WARNING.call_once(|| drop(warn()));
    }
    Ok(time)
}

fn has_bare_months(text: &str) -> bool {
    let mut units = text.split(|c: char| !c.is_alphabetic());
    units.any(|unit| unit == "M")
}

/// As [`parse_time`], for an option that can be printed.
pub fn parse_shown_time(text: &str) -> Result<humantime::Duration, String> {
    parse_time(text).map(Into::into)
}

/// Parses a time such as `90d`, and rounds it up to seconds.
pub fn parse_seconds(text: &str) -> Result<u32, String> {
    let time = parse_time(text)?;
    u32::try_from(time.as_millis().div_ceil(1000)).map_err(|_| "choose at most 136y".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capital_m_keeps_its_meaning_and_is_noticed() {
        assert_eq!(parse_time("10M"), parse_time("10months"));
        assert!(has_bare_months("10M") && has_bare_months("1h30M"));
        assert!(!has_bare_months("10m") && !has_bare_months("10months"));
    }
}
