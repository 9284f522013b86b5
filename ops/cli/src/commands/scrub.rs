//! `tidepool scrub`: verification of the data on each node.
//!
//! Each node scrubs its own disk. If a report lists chunks without a good copy, the command warns
//! and exits with the code for corruption.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use tidepool_proto::api::store::{NodeScrub, StartScrub};
use tidepool_proto::{ErrorKind, NodeId};
use tidepool_startup::seconds::parse_time;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::{Store, StoreArgs};
use crate::ui::{Ui, flexible, left, right, table};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time without an answer after which a node counts as lost, so that the wait for it ends.
const MAX_SILENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Start a scrub, or change the settings of the running scrub
    Start(StartArgs),
    /// Show the running or the last scrub of each node
    Status {
        #[command(flatten)]
        store: StoreArgs,
        #[command(flatten)]
        nodes: NodeSelection,
    },
}

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    nodes: NodeSelection,
    /// Bytes that a node reads per second, such as 64MiB [default: the node's setting]
    #[arg(long, value_name = "SIZE", value_parser = parse_pace)]
    pace: Option<u64>,
    /// Delete data that nothing refers to, if an earlier scrub found the data at least this long
    /// ago [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_time)]
    orphan_grace: Option<Duration>,
    /// Wait for the end of the scrub
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeSelection {
    /// Node number; repeatable [default: all nodes]
    #[arg(long = "node", value_name = "N")]
    nodes: Vec<NodeId>,
}

fn parse_pace(text: &str) -> Result<u64, String> {
    match human::parse_size(text)? {
        0 => Err("the pace must be more than 0".to_owned()),
        pace => Ok(pace),
    }
}

pub(crate) async fn run(command: ScrubCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let mut scrubs = Vec::new();
    match command {
        ScrubCommand::Start(args) => {
            let store = args.store.open(client).await?;
            let request = StartScrub {
                pace: args.pace,
                orphan_grace_ms: args
                    .orphan_grace
                    .map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
            };
            for node in args.nodes.resolve(&store).await? {
                scrubs.push(store.start_scrub(node, &request).await?);
            }
            if args.wait {
                wait_for_end(&store, &mut scrubs).await?;
            }
        }
        ScrubCommand::Status { store, nodes } => {
            let store = store.open(client).await?;
            for node in nodes.resolve(&store).await? {
                scrubs.push(store.show_scrub(node).await?);
            }
        }
    }
    print_scrubs(&scrubs, ui)?;
    check_scrubs(&scrubs)
}

impl NodeSelection {
    /// Returns the selected nodes, or all nodes if none are selected.
    async fn resolve(self, store: &Store) -> Result<Vec<NodeId>, Failure> {
        let known = store.list_node_ids().await?;
        if self.nodes.is_empty() {
            return Ok(known);
        }
        match self.nodes.iter().find(|n| !known.contains(n)) {
            Some(unknown) => Err(Failure::new(
                ErrorKind::NotFound,
                format!("there is no node {unknown}; see `tidepool node list`"),
            )),
            None => Ok(self.nodes),
        }
    }
}

/// Polls all nodes until their scrubs have ended. A node may be silent for up to `MAX_SILENCE`.
async fn wait_for_end(store: &Store, scrubs: &mut [NodeScrub]) -> Result<(), Failure> {
    let mut last_answers = vec![Instant::now(); scrubs.len()];
    while scrubs.iter().any(|s| s.report.running) {
        tokio::time::sleep(POLL_INTERVAL).await;
        for (scrub, last_answer) in scrubs.iter_mut().zip(&mut last_answers) {
            if !scrub.report.running {
                continue;
            }
            let latest = store.show_scrub(scrub.node).await?;
            if latest.reachable && latest.report.started_ms == 0 {
                scrub.report.running = false;
                scrub.report.error = Some("the node restarted; start its scrub again".into());
            } else if latest.reachable || last_answer.elapsed() > MAX_SILENCE {
                *last_answer = Instant::now();
                *scrub = latest;
            }
        }
    }
    Ok(())
}

fn print_scrubs(scrubs: &[NodeScrub], ui: Ui) -> Result<(), Failure> {
    ui.print_result(&scrubs, || {
        let columns = [
            right("NODE"),
            left("STATE"),
            left("STARTED"),
            right("PACE"),
            right("BODIES"),
            right("SIZE"),
            right("DAMAGED"),
            right("REPAIRED"),
            right("QUARANTINED"),
            right("ORPHANS"),
            flexible("ERROR"),
        ];
        table(&columns, scrubs.iter().map(scrub_row).collect())
    })?;
    for scrub in scrubs {
        for name in &scrub.report.quarantined_names {
            ui.warn(&format!(
                "node {}: found no good copy of chunk {}",
                scrub.node,
                human::escape(name)
            ));
        }
    }
    Ok(())
}

fn scrub_row(scrub: &NodeScrub) -> Vec<String> {
    let report = &scrub.report;
    let state = if !scrub.reachable {
        "unreachable"
    } else if report.running {
        "running"
    } else if report.started_ms == 0 {
        "never"
    } else if report.error.is_some() {
        "failed"
    } else {
        "done"
    };
    let has_report = scrub.reachable && report.started_ms != 0;
    let or_dash = |text: String| if has_report { text } else { "-".to_owned() };
    vec![
        scrub.node.to_string(),
        state.to_owned(),
        or_dash(human::time(report.started_ms)),
        or_dash(format!("{}/s", human::size(report.pace))),
        or_dash(report.bodies.to_string()),
        or_dash(human::size(report.bytes)),
        or_dash(report.damaged.to_string()),
        or_dash(report.repaired.to_string()),
        or_dash(report.quarantined.to_string()),
        or_dash(report.orphans.to_string()),
        report
            .error
            .as_deref()
            .map_or("-".to_owned(), human::escape),
    ]
}

/// Reports the worst problem: lost data, then failed scrubs, then silent nodes.
fn check_scrubs(scrubs: &[NodeScrub]) -> Result<(), Failure> {
    let lost: u64 = scrubs.iter().map(|s| s.report.quarantined).sum();
    if lost > 0 {
        let copies = human::count(lost, "damaged copy", "damaged copies");
        let message = format!("{copies} could not be repaired");
        let hint = "scrub again when all nodes are up, or upload the same data again";
        let failure = Failure::new(ErrorKind::Corruption, message).hint(hint);
        return Err(failure.already_reported());
    }
    if scrubs.iter().any(|s| s.report.broken_checkpoints > 0) {
        let failure = Failure::new(ErrorKind::Corruption, "some checkpoints lack chunks");
        let hint = "`tidepool status` names their sandboxes and the remedy";
        return Err(failure.hint(hint).already_reported());
    }
    let errors = scrubs.iter().filter(|s| s.reachable);
    let mut errors = errors.filter_map(|s| Some((s.node, s.report.error.as_deref()?)));
    if let Some((node, error)) = errors.next() {
        let message = format!(
            "the scrub on node {node} ended early: {}",
            human::escape(error)
        );
        return Err(Failure::failed(message).already_reported());
    }
    let silent = scrubs.iter().filter(|s| !s.reachable);
    let silent: Vec<String> = silent.map(|s| s.node.to_string()).collect();
    if silent.is_empty() {
        return Ok(());
    }
    let message = format!(
        "no answer from nodes {}; check that they run, then repeat the command",
        silent.join(", ")
    );
    let failure = if silent.len() == scrubs.len() {
        Failure::unavailable(message)
    } else {
        Failure::partial(message)
    };
    Err(failure.already_reported())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrub(node: u64, json: &str) -> NodeScrub {
        NodeScrub {
            node: NodeId(node),
            reachable: true,
            report: serde_json::from_str(json).unwrap(),
        }
    }

    fn silent(node: u64) -> NodeScrub {
        NodeScrub {
            reachable: false,
            ..scrub(node, r#"{"error":"gone"}"#)
        }
    }

    #[test]
    fn pace_of_zero_is_refused() {
        assert_eq!(parse_pace("64MiB"), Ok(64 << 20));
        assert!(parse_pace("0").is_err() && parse_pace("fast").is_err());
    }

    #[test]
    fn worst_problem_of_all_nodes_decides_the_exit_code() {
        let good = r#"{"running":false,"started_ms":1,"ended_ms":2,"bodies":3}"#;
        let lost = r#"{"started_ms":1,"ended_ms":2,"damaged":2,"quarantined":1,"quarantined_names":["aa"]}"#;
        let early = r#"{"started_ms":1,"ended_ms":2,"error":"disk"}"#;
        let code = |list: &[NodeScrub]| check_scrubs(list).err().map(|f| f.exit_code());
        assert_eq!(code(&[scrub(1, good), scrub(2, "{}")]), None);
        assert_eq!(code(&[scrub(1, good), silent(2)]), Some(3));
        assert_eq!(code(&[silent(1), silent(2)]), Some(12));
        assert_eq!(code(&[silent(1), scrub(2, early)]), Some(1));
        assert_eq!(
            code(&[silent(1), scrub(2, early), scrub(3, lost)]),
            Some(13)
        );
    }

    #[test]
    fn node_without_a_report_has_no_figures() {
        let cells = |s: &NodeScrub| scrub_row(s).join(" ");
        assert_eq!(cells(&scrub(1, "{}")), "1 never - - - - - - - - -");
        assert_eq!(
            cells(&silent(2)),
            format!("2 unreachable{} gone", " -".repeat(8))
        );
        let running =
            r#"{"running":true,"started_ms":1000,"pace":1048576,"bodies":2,"bytes":2048}"#;
        assert_eq!(
            cells(&scrub(3, running)),
            "3 running 1970-01-01T00:00:01Z 1.0 MiB/s 2 2.0 KiB 0 0 0 0 -"
        );
    }
}
