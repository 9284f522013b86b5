//! `tidepool events`: lists the event log, and follows it.

use std::time::Duration;

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::SandboxInfo;
use tidepool_proto::api::events::{EventLine, EventRange, FollowEvents, INTERRUPTED, LoggedEvent};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

/// A host sends a line every 10 s. One that is silent for longer is taken for lost.
const LONGEST_SILENCE: Duration = Duration::from_secs(25);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Keep printing new events until Ctrl-C
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// List only the events of sandboxes with this name or id, including removed sandboxes
    #[arg(long)]
    sandbox: Option<String>,
    /// List only this kind, such as sandbox.forked, or this group, such as failover
    #[arg(long)]
    kind: Option<String>,
    /// List only the events of sandboxes with this label
    #[arg(long, value_name = "KEY=VALUE")]
    label: Option<String>,
    /// Begin after the event with this number [default: list the newest events]
    #[arg(long, value_name = "SEQ")]
    after: Option<u64>,
    /// List only the events before the event with this number
    #[arg(long, value_name = "SEQ", conflicts_with = "follow")]
    before: Option<u64>,
    /// Maximum number of events to list
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

pub(crate) async fn run(args: EventsArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let range = EventRange {
        after: args.after,
        before: args.before,
        limit: Some(args.limit),
        sandbox: args.sandbox,
        kind: args.kind,
        label: args.label,
    };
    let page = client.ask(&calls::list_events(&range)).await?;
    warn_of_missed(page.missed, ui);
    if args.follow {
        for event in &page.events {
            print_event(event, ui)?;
        }
        let follow = FollowEvents {
            after: Some(page.next_after),
            sandbox: range.sandbox,
            kind: range.kind,
            label: range.label,
        };
        return keep_following(follow, client, ui).await;
    }
    ui.print_result(&page, || {
        let columns = [
            right("SEQ"),
            left("TIME"),
            left("KIND"),
            left("ACTOR"),
            flexible("EVENT"),
        ];
        table(
            &columns,
            page.events.iter().map(|e| describe(e).into()).collect(),
        )
    })?;
    if let Some(kind) = range.kind.filter(|_| page.events.is_empty()) {
        ui.note(&format!(
            "found no event of the kind or group {kind:?}; docs/events.md lists the kinds"
        ));
    }
    if let Some(before) = page.next_before.filter(|_| !ui.json) {
        ui.note(&format!("older events: --before {before}"));
    }
    Ok(())
}

/// Warns if the stop, sleep or move that has just ended has cut a request of the sandbox's agent.
pub(super) async fn warn_of_cut_request(sandbox: &SandboxInfo, client: &Client, ui: Ui) {
    if sandbox.agent.is_none() && sandbox.model_at.is_empty() {
        return;
    }
    let range = EventRange {
        limit: Some(1),
        sandbox: Some(sandbox.id.to_string()),
        kind: Some(INTERRUPTED.into()),
        ..EventRange::default()
    };
    let page = client.ask(&calls::list_events(&range)).await;
    // After a move, the agent may have ended further turns already.
    let arrival = sandbox.arrival.as_ref().filter(|_| sandbox.host.is_some());
    let turn = arrival
        .map_or(sandbox.turn, |arrival| arrival.turn)
        .to_string();
    let is_of_turn = |event: &LoggedEvent| event.details.get("turn") == Some(&turn);
    if page.is_ok_and(|page| page.events.iter().any(is_of_turn)) {
        ui.warn("the agent was still waiting for its model, and has to send its request again");
    }
}

fn warn_of_missed(count: u64, ui: Ui) {
    if count > 0 {
        let events = human::count(count, "event", "events");
        ui.warn(&format!("missed {events}, which the log no longer has"));
    }
}

fn describe(event: &LoggedEvent) -> [String; 5] {
    let mut text = event.message.clone();
    let steps = event.steps.windows(2).map(|pair| {
        let ms = pair[1].time_ms.saturating_sub(pair[0].time_ms);
        format!("{} +{ms} ms", pair[1].name)
    });
    if event.steps.len() > 1 {
        text += &format!(" ({})", Vec::from_iter(steps).join(", "));
    }
    for detail in ["error", "processes_lost", "went_back"] {
        if let Some(value) = event.details.get(detail) {
            text += &format!("; {}: {value}", detail.replace('_', " "));
        }
    }
    [
        event.seq.to_string(),
        human::time(event.time_ms),
        human::escape(&event.kind),
        human::escape(&event.actor),
        human::escape(&text),
    ]
}

fn print_event(event: &LoggedEvent, ui: Ui) -> Result<(), Failure> {
    ui.print_result(event, || {
        let [seq, time, kind, actor, text] = describe(event);
        format!("{seq:>6}  {time}  {kind:<19}  {actor:<14}  {text}")
    })
}

/// Follows the log through lost hosts and outages of the store. Ends only with another error.
async fn keep_following(mut follow: FollowEvents, client: &Client, ui: Ui) -> Result<(), Failure> {
    let mut last_note = None;
    loop {
        match follow_stream(&mut follow, client, ui).await {
            Err(failure) if failure.kind() == Some(ErrorKind::Unavailable) => {
                let note = Some((failure.message.clone(), follow.after));
                if note != last_note {
                    ui.note(&format!("{}; trying again", failure.message));
                }
                last_note = note;
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
            ended => return ended,
        }
    }
}

/// Prints the events of one stream, and keeps the place in `follow`.
async fn follow_stream(follow: &mut FollowEvents, client: &Client, ui: Ui) -> Result<(), Failure> {
    let silent = |_| Failure::unavailable("the host has fallen silent");
    let call = calls::follow_events(follow);
    let opened = tokio::time::timeout(LONGEST_SILENCE, client.ask(&call)).await;
    let mut lines = opened.map_err(silent)??;
    loop {
        let line = tokio::time::timeout(LONGEST_SILENCE, lines.next_event()).await;
        match line.map_err(silent)?? {
            EventLine::Event { event } => {
                print_event(&event, ui)?;
                follow.after = Some(event.seq);
            }
            EventLine::Position { after } => follow.after = Some(after),
            EventLine::Missed { count } => warn_of_missed(count, ui),
            EventLine::Error { error } => return Err(error.into()),
        }
    }
}
