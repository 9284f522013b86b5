//! `tidepool turn`: lists and shows the turns of a sandbox, with their changes and costs.

use clap::{Args, Subcommand};
use tidepool_basics::text::shorten;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::TurnInfo;
use tidepool_proto::api::files::name_command;
use tidepool_proto::turn::TurnStats;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, fields, flexible, left, right, table};

/// The number of turns in one request.
const TURNS_PER_PAGE: u64 = 500;
/// The table cuts a longer command. `turn show` has more.
const LISTED_COMMAND_BYTES: usize = 200;

#[derive(Debug, Subcommand)]
pub(crate) enum TurnCommand {
    /// List the turns of a sandbox, oldest first
    #[command(long_about = help::TURN_LIST, after_help = help::TURN_LIST_AFTER)]
    List(TurnListArgs),
    /// Show one turn, with the time line of its checkpoint
    Show {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Number of the turn, such as 5 or @5
        #[arg(value_parser = parse_turn)]
        turn: u64,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TurnListArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Show all details of each turn, with changed paths, processes and reasons
    #[arg(long)]
    evidence: bool,
    /// First turn to list
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Maximum number of turns to list [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// List only the newest N turns
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["from", "limit"],
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    last: Option<u64>,
}

fn parse_turn(text: &str) -> Result<u64, &'static str> {
    let number = text.strip_prefix('@').unwrap_or(text).parse();
    number.map_err(|_| "write a turn's number, such as 5 or @5")
}

pub(crate) async fn run(command: TurnCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        TurnCommand::List(args) => list_turns(args, client, ui).await,
        TurnCommand::Show { sandbox, turn } => show_turn(&sandbox.name, turn, client, ui).await,
    }
}

async fn show_turn(sandbox: &str, number: u64, client: &Client, ui: Ui) -> Result<(), Failure> {
    let turns = fetch_turns(sandbox, number, 1, client).await?;
    let turn = turns
        .first()
        .filter(|t| t.turn.0 == number)
        .ok_or_else(|| {
            let text =
                format!("{sandbox} has no turn {number}; see `tidepool turn list {sandbox}`");
            Failure::new(ErrorKind::NotFound, text)
        })?;
    ui.print_result(turn, || {
        format!("{}\n{}", describe(turn), draw_time_line(&turn.stats))
    })
}

/// Draws one bar for each step from the boundary to the start of the commit, at `exposed_us`.
fn draw_time_line(stats: &TurnStats) -> String {
    const WIDTH: f64 = 50.0;
    // `frozen_us` is a duration. The other times count from the boundary.
    let freeze = stats.captured_us.saturating_sub(stats.frozen_us);
    let steps = [
        ("observe", 0..stats.observed_us),
        ("queue, read", stats.observed_us..freeze),
        ("frozen", freeze..stats.captured_us),
        ("chunk, upload", stats.captured_us..stats.exposed_us),
    ];
    let column = |us: u64| (us as f64 * WIDTH / stats.exposed_us.max(1) as f64).min(WIDTH) as usize;
    let steps = steps.into_iter().filter(|(_, time)| !time.is_empty());
    let rows = steps.map(|(name, time)| {
        let (from, to) = (column(time.start), column(time.end));
        let bar = "·".repeat(from) + &"█".repeat((to - from).max(1));
        (
            name,
            format!("{bar} {}", human::micros(time.end - time.start)),
        )
    });
    fields(&rows.collect::<Vec<_>>())
}

async fn list_turns(args: TurnListArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let sandbox = &args.sandbox.name;
    let (from, limit) = match args.last {
        Some(last) => {
            let info = client.ask(&calls::show_sandbox(sandbox)).await?;
            ((info.turn.0 + 1).saturating_sub(last), u64::MAX)
        }
        None => (args.from, args.limit.unwrap_or(u64::MAX)),
    };
    let turns = fetch_turns(sandbox, from, limit, client).await?;
    ui.print_result(&turns, || {
        if args.evidence {
            let each: Vec<String> = turns.iter().map(describe).collect();
            each.join("\n")
        } else {
            turn_table(&turns)
        }
    })
}

/// Fetches turns page by page, so that the size of an answer is bounded.
async fn fetch_turns(
    sandbox: &str,
    mut from: u64,
    limit: u64,
    client: &Client,
) -> Result<Vec<TurnInfo>, Failure> {
    let mut turns = Vec::new();
    loop {
        let wanted = TURNS_PER_PAGE.min(limit - turns.len() as u64);
        if wanted == 0 {
            return Ok(turns);
        }
        let call = calls::list_turns(sandbox, from, wanted as u32);
        let page = client.ask(&call).await?;
        let page_start = from;
        for turn in page.into_iter().take(TURNS_PER_PAGE as usize) {
            if turn.turn.0 < from {
                return Err(Failure::failed(format!(
                    "unexpected answer from the host daemon: \
                     turn {} although turns from {from} were requested",
                    turn.turn
                )));
            }
            from = turn.turn.0 + 1;
            turns.push(turn);
        }
        // The page was empty, so there are no more turns.
        if from == page_start {
            return Ok(turns);
        }
    }
}

fn turn_table(turns: &[TurnInfo]) -> String {
    let columns = [
        right("TURN"),
        left("VERDICT"),
        right("CAPTURED"),
        right("SENT"),
        right("FROZEN"),
        right("WAITED"),
        left("EXIT"),
        left("CHECKPOINT"),
        flexible("COMMAND"),
        flexible("EVIDENCE"),
    ];
    let row = |t: &TurnInfo| {
        vec![
            t.turn.to_string(),
            human::verdict(t.verdict).to_owned(),
            human::size(t.stats.captured_bytes),
            human::size(t.stats.sent_bytes),
            human::micros(t.stats.frozen_us),
            human::micros(t.stats.exposed_us),
            human::exit(t.status),
            t.checkpoint.short(),
            human::escape(&shorten(
                &name_command(&t.command, &t.key),
                LISTED_COMMAND_BYTES,
            )),
            human::evidence(&t.evidence),
        ]
    };
    table(&columns, turns.iter().map(row).collect())
}

pub(crate) fn describe(t: &TurnInfo) -> String {
    let (e, s) = (&t.evidence, &t.stats);
    let took = t.ended_ms.saturating_sub(t.started_ms).saturating_mul(1000);
    let mut rows = vec![
        ("turn", t.turn.to_string()),
        (
            "command",
            or_dash(human::escape(&name_command(&t.command, &t.key))),
        ),
        ("exit", human::exit(t.status)),
        (
            "started",
            format!(
                "{}, took {}",
                human::time(t.started_ms),
                human::micros(took)
            ),
        ),
        ("verdict", human::verdict(t.verdict).to_owned()),
        ("paths", list_sample(&e.paths, e.paths_total)),
        ("processes", list_sample(&e.processes, e.processes_total)),
        ("reasons", list_sample(&e.reasons, e.reasons.len() as u64)),
        (
            "not covered",
            list_sample(&e.not_covered, e.not_covered.len() as u64),
        ),
        (
            "captured",
            format!(
                "{} (a full checkpoint would read {})",
                human::size(s.captured_bytes),
                human::size(s.full_bytes)
            ),
        ),
        (
            "sent",
            format!(
                "{} in {}, and a record of {}",
                human::size(s.sent_bytes),
                human::count(s.sent_chunks, "chunk", "chunks"),
                human::size(t.record_bytes)
            ),
        ),
        ("frozen", human::micros(s.frozen_us)),
        ("waited", human::micros(s.exposed_us)),
        ("checkpoint", t.checkpoint.to_string()),
        ("key", or_dash(human::escape(&t.key))),
    ];
    rows.retain(|(_, value)| !value.is_empty());
    fields(&rows)
}

fn or_dash(text: String) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text
    }
}

/// Lists the sampled lines, then the number of those left out.
fn list_sample(shown: &[String], total: u64) -> String {
    let mut lines: Vec<String> = shown.iter().map(|s| human::escape(s)).collect();
    let more = total.saturating_sub(shown.len() as u64);
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines.join("\n")
}
