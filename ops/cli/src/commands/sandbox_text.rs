//! Describes sandboxes: the table of `sandbox list`, and the fields of `sandbox show`.

use tidepool_proto::api::{
    Arrival, DeathReason, ResultDurability, SandboxDeath, SandboxInfo, SandboxLimits, SandboxState,
};

use crate::commands::{lifetime, name_state_or_sleep};
use crate::human;
use crate::ui::{fields, flexible, left, right, table};

pub(crate) fn describe_list(sandboxes: &[SandboxInfo]) -> String {
    let columns = [
        flexible("NAME"),
        left("ID"),
        left("STATE"),
        left("IMAGE"),
        right("TURN"),
        left("CHECKPOINT"),
        left("CREATED"),
        flexible("NOTES"),
    ];
    table(&columns, sandboxes.iter().map(sandbox_row).collect())
}

fn sandbox_row(s: &SandboxInfo) -> Vec<String> {
    let mut notes = Vec::new();
    match s.main_command.as_ref().and_then(|main| main.exit_code) {
        Some(_) if s.state == SandboxState::Running => notes.push("takes further commands".into()),
        Some(code) => notes.push(format!("exited ({code})")),
        None => {}
    }
    if s.capture_error.is_some() {
        notes.push("last capture failed".to_owned());
    }
    if s.lacks_processes.is_some() {
        notes.push("processes not saved".to_owned());
    }
    if s.mask.as_ref().is_some_and(|mask| !mask.is_empty()) {
        notes.push("masked".to_owned());
    }
    if let Some(why) = &s.stranded {
        notes.push(human::escape(why));
    } else if let (SandboxState::Dead, Some(death)) = (s.state, &s.last_death) {
        notes.push(describe_death(death));
    } else if is_restorable(s) {
        notes.push("not running; can be restored".to_owned());
    }
    if !s.not_covered.is_empty() {
        notes.push(human::count_uncovered(&s.not_covered));
    }
    vec![
        human::escape(&s.name),
        s.id.short(),
        match s.main_command.as_ref().and_then(|main| main.exit_code) {
            Some(code) if s.state == SandboxState::Running => {
                add_host(&format!("exited ({code})"), s)
            }
            _ => describe_state(s),
        },
        human::escape(&s.image),
        s.turn.to_string(),
        s.checkpoint.map_or("-".to_owned(), |c| c.short()),
        human::time(s.created_ms),
        notes.join(", "),
    ]
}

/// Tells whether a sandbox is `dead` and has no known obstacle to a restore, as after a stop.
fn is_restorable(s: &SandboxInfo) -> bool {
    let is_awake = s.asleep_since_ms.is_none();
    s.state == SandboxState::Dead && is_awake && s.checkpoint.is_some() && s.stranded.is_none()
}

pub(crate) fn describe(s: &SandboxInfo) -> String {
    let mut rows = vec![
        ("name", human::escape(&s.name)),
        ("id", s.id.to_string()),
        ("state", describe_state(s)),
        ("image", human::escape(&s.image)),
        ("domain", s.domain.to_string()),
        ("epoch", s.epoch.to_string()),
        ("turn", s.turn.to_string()),
        (
            "checkpoint",
            s.checkpoint.map_or("-".to_owned(), |c| c.to_string()),
        ),
        ("created", human::time(s.created_ms)),
        ("limits", describe_limits(s.limits)),
    ];
    if let Some(main) = &s.main_command {
        let key = human::escape(&main.key);
        rows.push((
            "main command",
            match main.exit_code {
                Some(code) => format!("ended with exit code {code}; its key is {key}"),
                None => format!("has not ended; its key is {key}"),
            },
        ));
    }
    if let Some(lifetime) = &s.lifetime {
        rows.push((
            "time to live",
            lifetime::describe_in_state(lifetime, s.state),
        ));
    }
    if !s.labels.is_empty() {
        rows.push(("labels", describe_labels(s)));
    }
    if !s.isolation.is_container() {
        rows.push(("isolation", s.isolation.name().into()));
    }
    if s.own_size {
        rows.push(("own size", "yes".into()));
    }
    if let Some(why) = &s.capture_error {
        rows.push(("capture failed", human::escape(why)));
    }
    if let Some(why) = &s.lacks_processes {
        rows.push(("processes not saved", human::escape(why)));
    }
    for incident in s.mask.iter().flat_map(|mask| mask.iter()) {
        rows.push(("masked", human::escape(&incident.message)));
    }
    if let Some(ms) = s.lost_ms.filter(|ms| *ms >= 1000) {
        rows.push(("time lost", format!("{:.1} s", ms as f64 / 1000.0)));
    }
    if s.memory_limit_raised {
        let text = "raised until its restored processes fit";
        rows.push(("memory limit", text.to_owned()));
    }
    for write in &s.waiting_writes {
        rows.push(("waiting", super::write::describe_wait(write)));
    }
    if !s.waiting_writes.is_empty() {
        let resolve = format!("tidepool write resolve {} N --as done", s.name);
        rows.push(("to decide", format!("`{resolve}` or `--as repeat`")));
    }
    for warning in &s.warnings {
        rows.push(("warning", human::escape(warning)));
    }
    if let Some(warning) = &s.programs_at_risk {
        rows.push(("programs at risk", human::escape(warning)));
    }
    if let Some(why) = &s.identity_lost {
        rows.push(("file identity lost", human::escape(why)));
    }
    if let Some(why) = &s.processes_lost {
        rows.push(("processes lost", human::escape(why)));
    }
    if s.durability == ResultDurability::Journaled {
        rows.push(("durability", "journaled".to_owned()));
    }
    if s.skip_untouched_servers {
        rows.push(("untouched servers", "skipped".to_owned()));
    }
    if let Some(what) = &s.diverged {
        rows.push(("diverged", human::escape(what)));
    }
    if let Some(death) = &s.last_death {
        let mut text = format!("{} at {}", describe_death(death), human::time(death.at_ms));
        if let Some(why) = &death.not_restored {
            text += &format!("\nnot restored: {}", human::escape(why));
        }
        rows.push(("last death", text));
    }
    if let Some(why) = &s.placement {
        rows.push(("placement", human::escape(why)));
    }
    if let Some(why) = &s.stranded {
        rows.push(("runs nowhere", human::escape(why)));
    }
    if let Some(arrival) = &s.arrival {
        rows.push(("moved here", describe_arrival(arrival)));
    }
    if s.oom_kills > 0 {
        let killed = human::count(s.oom_kills, "process", "processes");
        let advice = human::advise_more_memory(s);
        rows.push((
            "out of memory",
            format!("the kernel killed {killed}; {advice}"),
        ));
    }
    if let Some(agent) = &s.agent {
        rows.push(("agent", human::escape(agent)));
    }
    if !s.model_at.is_empty() {
        rows.push(("model servers", human::escape(&s.model_at.join(", "))));
    }
    if s.activity.unprotected_answers > 0 {
        let answers = human::count(s.activity.unprotected_answers, "answer", "answers");
        rows.push((
            "unprotected",
            format!("the agent got {answers} without a checkpoint"),
        ));
    }
    if !s.services.is_empty() {
        rows.push(("services", super::service::describe_all(&s.services)));
    }
    if !s.volumes.is_empty() {
        rows.push(("volumes", super::volume::describe_attached(&s.volumes)));
    }
    if !s.needs.is_empty() {
        rows.push(("needs", human::escape(&s.needs.join(", "))));
    }
    if !s.ignore.is_empty() {
        let all: Vec<String> = s.ignore.iter().map(|w| human::escape(w)).collect();
        rows.push(("ignored", all.join("\n")));
    }
    if !s.not_covered.is_empty() {
        let all: Vec<String> = s.not_covered.iter().map(|w| human::escape(w)).collect();
        rows.push(("not covered", all.join("\n")));
    }
    fields(&rows)
}

fn describe_labels(s: &SandboxInfo) -> String {
    let lines = s.labels.iter().map(|(key, value)| {
        let is_of_operator = s.retention_labels.contains_key(key);
        let note = if is_of_operator {
            " (also for retention)"
        } else {
            ""
        };
        format!("{}={}{note}", human::escape(key), human::escape(value))
    });
    Vec::from_iter(lines).join("\n")
}

/// Names the state, and in a cluster the host.
fn describe_state(s: &SandboxInfo) -> String {
    add_host(name_state_or_sleep(s), s)
}

fn add_host(state: &str, s: &SandboxInfo) -> String {
    match &s.host {
        Some(host) => format!("{state} on {}", human::escape(host)),
        None => state.to_owned(),
    }
}

/// Describes the failover or move that brought a sandbox to its host, with the time of each step.
fn describe_arrival(a: &Arrival) -> String {
    let step = |from: u64, to: u64| human::micros(to.saturating_sub(from) * 1000);
    let lost = a.went_back.as_ref().map(|why| {
        let why = human::escape(why);
        format!("\nlater turns are lost, since the newest checkpoint cannot be restored: {why}")
    });
    format!(
        "{}, as {}\nrestored at turn {}: {} until it began, {} to fetch {}, {} to start{}",
        human::time(a.assigned_ms),
        human::escape(&a.reason),
        a.turn,
        step(a.assigned_ms, a.began_ms),
        step(a.began_ms, a.fetched_ms),
        human::size(a.fetched_bytes),
        step(a.fetched_ms, a.restored_ms),
        lost.unwrap_or_default(),
    )
}

fn describe_death(death: &SandboxDeath) -> String {
    match death.reason {
        DeathReason::OutOfMemory => "ran out of memory".into(),
        DeathReason::Killed => human::escape(death.detail.as_deref().unwrap_or("killed")),
    }
}

pub(crate) fn describe_limits(limits: SandboxLimits) -> String {
    let size = |bytes: Option<u64>| bytes.map_or("unlimited".to_owned(), human::size);
    let pids = limits
        .pids
        .map_or("unlimited".to_owned(), |n| n.to_string());
    let cpus = (limits.cpu_millis).map(|millis| format!(", {} CPUs", f64::from(millis) / 1000.0));
    format!(
        "{} memory, {pids} processes, {} disk{}",
        size(limits.memory_bytes),
        size(limits.disk_bytes),
        cpus.unwrap_or_default()
    )
}
