//! Decides whether a turn may keep the last dump of servers that ran since. The host's
//! `container/untouched.rs` asks. See `docs/design/101-untouched-servers.md`.

use std::time::Duration;

/// A result never rests on an older dump of servers that ran.
const MAX_AGE: Duration = Duration::from_secs(30);
/// One percent of a CPU for [`MAX_AGE`]. Servers that use more do work that is worth a dump.
const MAX_CPU_TIME: Duration = Duration::from_millis(300);

/// The life of the dumped processes since their dump.
#[derive(Debug, Clone)]
pub struct SinceDump {
    pub age: Duration,
    /// `None` if one of them has ended.
    pub cpu_time: Option<Duration>,
    /// Describes their first contact with anything else, or a reason for doubt.
    pub touch: Option<String>,
}

/// Returns why the servers need a new dump, if they do.
pub fn find_dump_reason(since: SinceDump) -> Option<String> {
    since.touch.or_else(|| match since.cpu_time {
        None => Some("one of them has ended".into()),
        Some(used) if used >= MAX_CPU_TIME => {
            Some(format!("they used {} ms of CPU time", used.as_millis()))
        }
        Some(_) if since.age >= MAX_AGE => {
            Some(format!("their dump is {} s old", since.age.as_secs()))
        }
        Some(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_is_kept_only_if_it_is_young_and_its_servers_are_idle_and_untouched() {
        let keeps = |age_s, cpu_ms: Option<u64>, touch: Option<&str>| {
            let since = SinceDump {
                age: Duration::from_secs(age_s),
                cpu_time: cpu_ms.map(Duration::from_millis),
                touch: touch.map(String::from),
            };
            find_dump_reason(since).is_none()
        };
        assert!(keeps(29, Some(299), None));
        assert!(!keeps(30, Some(0), None));
        assert!(!keeps(0, Some(300), None));
        assert!(!keeps(0, None, None));
        assert!(!keeps(0, Some(0), Some("a signal")));
    }
}
