//! `tidepool status` and `tidepool host show`: the state of one host daemon and its store.

use clap::{Args, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::health::{Condition, HealthState, Severity};
use tidepool_proto::api::store::{ExpiryPause, UpkeepStatus};
use tidepool_proto::api::{HostMemory, HostStatus};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, fields};

#[derive(Debug, Default, Args)]
pub(crate) struct StatusArgs {
    /// Exit with code 1 if the cluster has a condition of this severity or worse
    #[arg(long, value_name = "SEVERITY")]
    fail_on: Option<Threshold>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Threshold {
    Warning,
    Critical,
}

pub(crate) async fn run(args: StatusArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let status = client.ask(&calls::read_status()).await?;
    ui.print_result(&status, || describe(&status))?;
    if !status.store.ready {
        return Err(Failure::unavailable(
            "the store is not ready; see the warnings above and the daemon's log",
        )
        .already_reported());
    }
    let limit = args.fail_on.map(|threshold| match threshold {
        Threshold::Warning => HealthState::Warning,
        Threshold::Critical => HealthState::Critical,
    });
    let state = HealthState::of(&status.conditions);
    if limit.is_some_and(|limit| state >= limit) {
        let text = format!(
            "the cluster's health is {}; see its conditions",
            state.name()
        );
        return Err(Failure::failed(text).already_reported());
    }
    Ok(())
}

/// Describes each condition of a severity, with its remedy on a line of its own.
fn describe_conditions(status: &HostStatus, severity: Severity) -> String {
    let describe = |c: &Condition| {
        let (message, remedy) = (human::escape(&c.message), human::escape(&c.remedy));
        format!("{message}\n  to do: {remedy}")
    };
    let chosen = status.conditions.iter().filter(|c| c.severity == severity);
    Vec::from_iter(chosen.map(describe)).join("\n")
}

fn describe_space(upkeep: &UpkeepStatus) -> String {
    let forecast = match upkeep.full_in_s {
        Some(seconds) => format!("full in about {}", human::duration(seconds)),
        None => "no steady growth".to_owned(),
    };
    format!("{} free; {forecast}", human::size(upkeep.free_bytes))
}

fn describe_memory(memory: HostMemory) -> String {
    let (used, free) = (
        human::size(memory.used_bytes),
        human::size(memory.free_bytes),
    );
    let waiting = match memory.waiting {
        0 => String::new(),
        count => format!(
            "; {}",
            human::count(count, "sandbox waits", "sandboxes wait")
        ),
    };
    format!("{used} used by sandboxes, {free} free{waiting}")
}

fn describe_upkeep(upkeep: &UpkeepStatus) -> String {
    let time = |ms, otherwise: &str| match ms {
        0 => otherwise.to_owned(),
        ms => human::time(ms),
    };
    format!(
        "{}; collected: {}; scrubbed: {}",
        human::count(upkeep.automatic_rules, "automatic rule", "automatic rules"),
        time(upkeep.collected_ms, "never"),
        time(upkeep.scrubbed_ms, "not yet on every node"),
    )
}

fn describe_pause(pause: &ExpiryPause) -> String {
    let cause = match pause.cause.as_str() {
        "outage" => "after a start or an outage of the store".to_owned(),
        "clock_jump" => "after a jump of the clock".to_owned(),
        "rule_change" => "for what a changed rule makes due sooner".to_owned(),
        "no_agreed_time" => "until most store nodes respond with the same time".to_owned(),
        other => format!("({})", human::escape(other)),
    };
    match pause.ends_in_s {
        Some(seconds) => format!(
            "paused {cause}\nfor at most {}, and less under a shorter rule: see `tidepool retention show`",
            human::duration(seconds)
        ),
        None => format!("paused {cause}"),
    }
}

fn describe(s: &HostStatus) -> String {
    let tool = |version: &Option<String>| {
        version
            .as_deref()
            .map_or("missing".to_owned(), human::escape)
    };
    let store = &s.store;
    let mut probes = vec![human::escape(&s.probe_set)];
    probes.extend(s.probe_fallbacks.iter().map(|w| human::escape(w)));
    let shortcuts = s.shortcuts.iter().map(|shortcut| {
        let state = if shortcut.on { "on" } else { "off" };
        let reason = shortcut
            .reason
            .as_ref()
            .map(|reason| format!(" ({reason})"));
        human::escape(&format!(
            "{}: {state}{}",
            shortcut.name,
            reason.unwrap_or_default()
        ))
    });
    fields(&[
        ("host", human::escape(&s.host)),
        (
            "daemon",
            format!(
                "{}, up {}",
                human::escape(&s.version),
                human::duration(s.uptime_s)
            ),
        ),
        ("health", HealthState::of(&s.conditions).name().to_owned()),
        ("critical", describe_conditions(s, Severity::Critical)),
        ("warnings", describe_conditions(s, Severity::Warning)),
        (
            "store",
            format!(
                "{}, {}; {}, {}{}",
                human::escape(&store.endpoint),
                if store.ready { "ready" } else { "not ready" },
                human::count(store.chunks, "chunk", "chunks"),
                human::size(store.chunk_bytes),
                match store.copies {
                    None => String::new(),
                    Some(copies) => format!(", each on {}", human::count(copies, "node", "nodes")),
                }
            ),
        ),
        (
            "space",
            store
                .upkeep
                .as_ref()
                .map(describe_space)
                .unwrap_or_default(),
        ),
        (
            "upkeep",
            store
                .upkeep
                .as_ref()
                .map(describe_upkeep)
                .unwrap_or_default(),
        ),
        (
            "expiry",
            (store.upkeep.as_ref())
                .and_then(|upkeep| upkeep.expiry_pause.as_ref())
                .map(describe_pause)
                .unwrap_or_default(),
        ),
        (
            "sandboxes",
            format!(
                "{} running of {}{}",
                s.sandboxes_running,
                s.sandboxes_total,
                match store.logical_bytes {
                    0 => String::new(),
                    bytes => format!("; {} if they shared nothing", human::size(bytes)),
                }
            ),
        ),
        ("memory", s.memory.map(describe_memory).unwrap_or_default()),
        ("state", human::escape(&s.state_dir)),
        ("kernel", human::escape(&s.kernel)),
        ("probes", probes.join("\n")),
        ("shortcuts", shortcuts.collect::<Vec<_>>().join("\n")),
        ("runc", tool(&s.runc)),
        ("criu", tool(&s.criu)),
        (
            "microVMs",
            human::escape(s.microvms.as_deref().unwrap_or("none")),
        ),
    ])
}
