//! Reads from the documents of the three clouds how much time a machine has left.
//!
//! A notice with a time that cannot be read leaves no time. No notice leaves more time than its
//! cloud gives, since this machine's clock may be behind.

use std::time::{Duration, SystemTime};

use serde::Deserialize;

use crate::error::{HostError, Result};

const AWS_TIME: Duration = Duration::from_secs(120);
/// A scale-in names no time, and its lifecycle hook waits at least so long.
const AWS_SCALE_IN_TIME: Duration = Duration::from_secs(30);
/// The longer of two settings. With the other, the shutdown begins at once and saves the sandboxes.
const GCP_TIME: Duration = Duration::from_secs(120);
const AZURE_EVICTION_TIME: Duration = Duration::from_secs(30);
/// A scale set that deletes a machine announces that at least so long ahead.
const AZURE_DELETION_TIME: Duration = Duration::from_secs(300);
const AZURE_REDEPLOY_TIME: Duration = Duration::from_secs(600);
const AZURE_REBOOT_TIME: Duration = Duration::from_secs(900);

#[derive(Deserialize)]
struct InstanceAction {
    action: String,
    #[serde(default)]
    time: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvents {
    events: Vec<ScheduledEvent>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvent {
    event_id: Option<String>,
    event_type: String,
    resources: Vec<String>,
    /// Empty once the event has started.
    not_before: Option<String>,
}

fn describe_unreadable(document: &str) -> HostError {
    HostError::failed(format!(
        "cannot read the response of the metadata service: {document:.100?}"
    ))
}

fn count_left(end: Option<SystemTime>, now: SystemTime, most: Duration) -> Duration {
    let left = end.and_then(|end| end.duration_since(now).ok());
    left.unwrap_or_default().min(most)
}

/// Reads `spot/instance-action`, which exists only after a notice.
pub(super) fn read_aws_action(document: &str, now: SystemTime) -> Result<Duration> {
    let parsed = serde_json::from_str(document);
    let InstanceAction { action, time } = parsed.map_err(|_| describe_unreadable(document))?;
    // A hibernation begins at once.
    let end = humantime::parse_rfc3339_weak(&time).ok();
    let end = end.filter(|_| action != "hibernate");
    Ok(count_left(end, now, AWS_TIME))
}

/// Reads `autoscaling/target-lifecycle-state`. A scale-in ends a machine, or returns it to its
/// group's warm pool.
pub(super) fn read_aws_target(document: &str) -> Option<Duration> {
    let state = document.trim();
    (state == "Terminated" || state.starts_with("Warmed:")).then_some(AWS_SCALE_IN_TIME)
}

/// Reads `instance/preempted`.
pub(super) fn read_gcp_flag(document: &str) -> Result<Option<Duration>> {
    match document.trim() {
        "TRUE" => Ok(Some(GCP_TIME)),
        "FALSE" => Ok(None),
        _ => Err(describe_unreadable(document)),
    }
}

/// Reads Azure's scheduled events, which also concern the neighbours of the machine `name`.
pub(super) fn read_azure_events(
    document: &str,
    name: &str,
    now: SystemTime,
) -> Result<Option<Duration>> {
    let parsed = serde_json::from_str(document);
    let ScheduledEvents { events } = parsed.map_err(|_| describe_unreadable(document))?;
    let find_time = |event: &ScheduledEvent| {
        let most = match event.event_type.as_str() {
            "Preempt" => AZURE_EVICTION_TIME,
            "Terminate" => AZURE_DELETION_TIME,
            "Redeploy" => AZURE_REDEPLOY_TIME,
            "Reboot" => AZURE_REBOOT_TIME,
            _ => return None,
        };
        let mut machines = event.resources.iter();
        machines.find(|machine| machine.eq_ignore_ascii_case(name))?;
        let end = event.not_before.as_deref();
        let end = end.and_then(|end| httpdate::parse_http_date(end).ok());
        Some(count_left(end, now, most))
    };
    Ok(events.iter().filter_map(find_time).min())
}

/// Lists the ids of the events that the machine `name` may let begin early. An approval counts for
/// all machines of an event, and an early eviction would help nobody.
pub(super) fn list_approvable_events(document: &str, name: &str) -> Result<Vec<String>> {
    let parsed = serde_json::from_str(document);
    let ScheduledEvents { events } = parsed.map_err(|_| describe_unreadable(document))?;
    let is_approvable = |event: &ScheduledEvent| {
        matches!(&*event.event_type, "Terminate" | "Redeploy" | "Reboot")
            && matches!(&event.resources[..], [only] if only.eq_ignore_ascii_case(name))
            && (event.not_before.as_ref()).is_some_and(|time| !time.is_empty())
    };
    let approvable = events.into_iter().filter(is_approvable);
    Ok(approvable.filter_map(|event| event.event_id).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn noon() -> SystemTime {
        humantime::parse_rfc3339("2027-03-01T12:00:00Z").unwrap()
    }

    #[test]
    fn aws_leaves_the_time_of_its_notice_and_at_most_two_minutes() {
        let read = |action: &str, time: &str| {
            let document = json!({"action": action, "time": time}).to_string();
            read_aws_action(&document, noon()).unwrap().as_secs()
        };
        assert_eq!(read("terminate", "2027-03-01T12:01:50Z"), 110);
        assert_eq!(read("stop", "2027-03-01T13:00:00Z"), 120);
        assert_eq!(read("stop", "2027-03-01T11:00:00Z"), 0);
        assert_eq!(read("stop", "soon"), 0);
        assert_eq!(read("hibernate", "2027-03-01T12:01:50Z"), 0);
        assert!(read_aws_action("<html>", noon()).is_err());
    }

    #[test]
    fn aws_gives_notice_of_a_scale_in() {
        let states = ["InService", "Standby", "Terminated\n", "Warmed:Stopped"];
        let notices = states.map(|state| read_aws_target(state).is_some());
        assert_eq!(notices, [false, false, true, true]);
    }

    #[test]
    fn gcp_knows_two_words() {
        assert_eq!(read_gcp_flag("TRUE\n").unwrap(), Some(GCP_TIME));
        assert_eq!(read_gcp_flag("FALSE").unwrap(), None);
        assert!(read_gcp_flag("").is_err());
    }

    #[test]
    fn only_a_waiting_restart_or_deletion_of_this_machine_alone_is_approvable() {
        let is_approvable = |kind: &str, machines: &[&str], time: &str| {
            let event = json!({
                "EventId": "e", "EventType": kind, "Resources": machines, "NotBefore": time,
            });
            let document = json!({"Events": [event]}).to_string();
            list_approvable_events(&document, "pool_1").unwrap() == ["e"]
        };
        let later = "Mon, 01 Mar 2027 12:04:00 GMT";
        for kind in ["Reboot", "Redeploy", "Terminate"] {
            assert!(is_approvable(kind, &["Pool_1"], later));
            assert!(!is_approvable(kind, &["pool_1", "pool_2"], later));
            assert!(!is_approvable(kind, &["pool_2"], later));
            assert!(!is_approvable(kind, &["pool_1"], ""));
        }
        assert!(!is_approvable("Preempt", &["pool_1"], later));
        assert!(!is_approvable("Freeze", &["pool_1"], later));
    }

    #[test]
    fn azure_gives_notice_only_by_the_end_of_this_machine() {
        let read = |kind: &str, machine: &str, time: &str| {
            let event = json!({"EventType": kind, "Resources": [machine], "NotBefore": time});
            let document = json!({"DocumentIncarnation": 2, "Events": [event]}).to_string();
            let left = read_azure_events(&document, "pool_1", noon()).unwrap();
            left.map(|left| left.as_secs())
        };
        let soon = "Mon, 01 Mar 2027 12:00:18 GMT";
        let later = "Mon, 01 Mar 2027 12:04:00 GMT";
        assert_eq!(read("Preempt", "pool_1", soon), Some(18));
        assert_eq!(read("Preempt", "Pool_1", later), Some(30));
        assert_eq!(read("Preempt", "pool_1", ""), Some(0));
        assert_eq!(read("Terminate", "pool_1", later), Some(240));
        assert_eq!(read("Reboot", "pool_1", later), Some(240));
        assert_eq!(read("Redeploy", "pool_1", soon), Some(18));
        assert_eq!(read("Preempt", "pool_12", soon), None);
        assert_eq!(read("Freeze", "pool_1", soon), None);
        assert!(read_azure_events("{}", "pool_1", noon()).is_err());
    }
}
