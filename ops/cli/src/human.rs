//! Human-readable values: sizes in base-2 units, times in UTC, text safe to print on a terminal.
//! The commands format their tables and messages with these.

use std::time::{Duration, UNIX_EPOCH};

use tidepool_proto::api::SandboxInfo;
pub(crate) use tidepool_proto::size::parse_size;
use tidepool_proto::turn::{Evidence, ExitStatus, Verdict};

/// The end of the year 9999, the last time with an RFC 3339 form.
const MAX_MS: u64 = 253_402_300_799_999;

/// `512 B`, `1.5 KiB`, `3.0 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Milliseconds since the Unix epoch as `2026-01-31T12:00:00Z`.
pub(crate) fn time(ms: u64) -> String {
    if ms > MAX_MS {
        return format!("{ms} ms");
    }
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Microseconds as `850 us`, `12.3 ms`, `4.2 s`.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        1_000_000..600_000_000 => format!("{:.1} s", us as f64 / 1e6),
        _ => duration(us / 1_000_000),
    }
}

/// Seconds as `90d 2h 3m 4s`. Days are the largest unit, since months have no fixed length.
pub(crate) fn duration(seconds: u64) -> String {
    const DAY: u64 = 24 * 3600;
    let rest = humantime::format_duration(Duration::from_secs(seconds % DAY));
    match (seconds / DAY, seconds % DAY) {
        (0, _) => rest.to_string(),
        (days, 0) => format!("{days}d"),
        (days, _) => format!("{days}d {rest}"),
    }
}

/// `1 path`, `2 paths`.
pub(crate) fn count(n: u64, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}

/// Escapes control characters and marks that reorder text, so that text from inside a sandbox
/// cannot control the terminal.
pub(crate) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        let reorders = matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if c.is_control() || reorders {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Names the command that doubles a sandbox's memory. A microVM has no such command.
pub(crate) fn advise_more_memory(sandbox: &SandboxInfo) -> String {
    let is_resizable = sandbox.isolation.is_container();
    match sandbox.limits.memory_bytes.filter(|_| is_resizable) {
        Some(bytes) => format!(
            "for more memory, run `tidepool sandbox resize {} --memory {}M`",
            escape(&sandbox.name),
            bytes.div_ceil(1 << 19)
        ),
        None => "see --memory of `tidepool sandbox create`".into(),
    }
}

/// Names a variant of an enum of the API.
pub(crate) fn variant(value: &impl serde::Serialize) -> String {
    let json = serde_json::to_value(value).unwrap_or_default();
    json.as_str().unwrap_or_default().replace('_', " ")
}

pub(crate) fn verdict(v: Verdict) -> &'static str {
    match v {
        Verdict::Clean => "clean",
        Verdict::Files => "files",
        Verdict::Processes => "processes",
        Verdict::Full => "full",
    }
}

/// Formats the exit status of a command.
pub(crate) fn exit(status: Option<ExitStatus>) -> String {
    match status {
        None => "-".to_owned(),
        Some(ExitStatus::Code(code)) => code.to_string(),
        Some(ExitStatus::Signal(signal)) => format!("signal {signal}"),
        Some(ExitStatus::TimedOut) => "timed out".to_owned(),
    }
}

/// Counts the things that no checkpoint covers, for a table that has no space to name them.
pub(crate) fn count_uncovered(not_covered: &[String]) -> String {
    let things = count(not_covered.len() as u64, "thing", "things");
    format!("{things} not checkpointed")
}

/// Summarises the observations behind a verdict on one line: totals, the first path and reason.
pub(crate) fn evidence(e: &Evidence) -> String {
    let mut parts = Vec::new();
    if e.lacks_processes().is_some() {
        parts.push("processes not saved".to_owned());
    }
    if e.paths_total > 0 {
        let mut text = count(e.paths_total, "path", "paths");
        if let Some(first) = e.paths.first() {
            text += &format!(" ({}", escape(first));
            text += if e.paths_total > 1 { ", ...)" } else { ")" };
        }
        parts.push(text);
    }
    if let Some(kept) = e.kept_dump() {
        parts.push(escape(kept));
    } else if e.processes_total > 0 {
        parts.push(count(e.processes_total, "process", "processes"));
    }
    if let Some(first) = e.reasons.first() {
        let more = e.reasons.len() - 1;
        parts.push(match more {
            0 => escape(first),
            _ => format!("{} (and {more} more)", escape(first)),
        });
    }
    if !e.not_covered.is_empty() {
        parts.push(count_uncovered(&e.not_covered));
    }
    if parts.is_empty() {
        "-".to_owned()
    } else {
        parts.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_formatted_in_base_2() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (3 << 30, "3.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn time_out_of_range_is_printed_as_milliseconds() {
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
        assert_eq!(time(1_767_225_600_000), "2026-01-01T00:00:00Z");
        assert_eq!(time(MAX_MS), "9999-12-31T23:59:59Z");
        assert_eq!(time(u64::MAX), format!("{} ms", u64::MAX));
        assert_eq!(micros(999), "999 us");
        assert_eq!(micros(12_340), "12.3 ms");
        assert_eq!(micros(4_200_000), "4.2 s");
        assert_eq!(micros(3_600_000_000), "1h");
    }

    #[test]
    fn long_duration_is_counted_in_days() {
        let texts = [0, 3661, 90 * 86_400, 400 * 86_400 + 60].map(duration);
        assert_eq!(texts, ["0s", "1h 1m 1s", "90d", "400d 1m"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape("a\x1b[31mb\nc"), "a\\u{1b}[31mb\\nc");
        assert_eq!(escape("\u{202e}x"), "\\u{202e}x");
        assert_eq!(escape("grün/ß 文"), "grün/ß 文");
    }
}
