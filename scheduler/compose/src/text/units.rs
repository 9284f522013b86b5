//! Numbers, sizes, durations, file modes and signals.

use std::str::FromStr;
use std::time::Duration;

use crate::error::{ComposeError, Result};
use crate::value::Value;

/// The signals of Linux, from number 1 on.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM \
    STKFLT CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
const FIRST_REAL_TIME_SIGNAL: u8 = 34;

fn expect<T>(parsed: Option<T>, text: &str, kind: &str) -> Result<T> {
    parsed.ok_or_else(|| ComposeError::Invalid(format!("{text:.80} is no {kind}")))
}

pub(crate) fn parse_number<T: FromStr>(value: Value) -> Result<T> {
    let text = value.into_text()?;
    expect(text.parse().ok(), &text, "number in the allowed range")
}

fn split_number(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}

/// All units count in powers of 1024. The size -1, for no limit, gives 0.
pub(crate) fn parse_size(value: Value) -> Result<u64> {
    let text = value.into_text()?.to_ascii_lowercase();
    if text == "-1" {
        return Ok(0);
    }
    let parsed = split_number(&text).and_then(|(number, unit)| {
        let unit = unit.trim_start();
        let prefix = unit.strip_suffix("ib").or(unit.strip_suffix('b'));
        let prefixes = ["", "k", "m", "g", "t", "p"];
        let power = prefixes.iter().position(|p| *p == prefix.unwrap_or(unit))?;
        Some((number * (1u64 << (10 * power)) as f64) as u64)
    });
    expect(parsed, &text, "size, such as 512m")
}

pub(crate) fn parse_duration(value: Value) -> Result<Duration> {
    let text = value.into_text()?;
    expect(sum_durations(&text), &text, "duration, such as 1m30s")
}

fn sum_durations(mut text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos = 0.0;
    loop {
        let (number, rest) = split_number(text)?;
        text = rest.trim_start_matches(char::is_alphabetic);
        nanos += number
            * match &rest[..rest.len() - text.len()] {
                "ns" => 1.0,
                "us" | "µs" | "μs" => 1e3,
                "ms" => 1e6,
                "s" => 1e9,
                "m" => 60e9,
                "h" => 3600e9,
                "d" => 24.0 * 3600e9,
                "w" => 7.0 * 24.0 * 3600e9,
                _ => return None,
            };
        if text.is_empty() {
            return Some(Duration::from_nanos(nanos.round() as u64));
        }
    }
}

/// A text is octal. YAML has already read the digits of an integer.
pub(crate) fn parse_mode(value: Value) -> Result<u32> {
    let radix = if matches!(value, Value::Integer(_)) {
        10
    } else {
        8
    };
    let text = value.into_text()?;
    let mode = u32::from_str_radix(&text, radix).ok();
    let mode = mode.filter(|mode| *mode <= 0o7777);
    expect(mode, &text, "file mode, such as 0440")
}

pub(crate) fn parse_signal(value: Value) -> Result<u8> {
    let text = value.into_text()?;
    expect(find_signal(&text), &text, "signal, such as SIGTERM")
}

/// Finds a signal by its name or its number, as Docker does.
pub fn find_signal(text: &str) -> Option<u8> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let number = match name.strip_prefix("RTMIN") {
        Some("") => Some(FIRST_REAL_TIME_SIGNAL),
        Some(offset) => (offset.parse().ok()).map(|n| FIRST_REAL_TIME_SIGNAL.saturating_add(n)),
        None => (SIGNALS.split(' ').zip(1..))
            .find_map(|(known, number)| (known == name).then_some(number))
            .or(name.parse().ok()),
    };
    number.filter(|number| (1..=64).contains(number))
}
