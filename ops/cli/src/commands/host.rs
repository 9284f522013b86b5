//! `tidepool host`: the hosts of the cluster.

use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{
    ChangeHost, EvacuateHost, HostChange, HostInfo, InviteHosts, MovePlan, RebalanceHosts,
    SandboxInfo,
};
use tidepool_startup::seconds::parse_time;

use crate::client::Client;
use crate::commands::status;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

/// A host that has just died still has its lease. `replace` waits this long for its end.
const LOSS_WAIT: Duration = Duration::from_secs(15);
const LOSS_POLL: Duration = Duration::from_millis(250);
/// In this time, the next host of a sandbox finds out whether it has the memory.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);
/// The machine may go at any moment, so `evacuate` spends no more time on its warnings.
const WARNING_TIME: Duration = Duration::from_secs(4);
const YEAR_MINUTES: u64 = 365 * 24 * 60;
/// The longest lifetime of a token with which store nodes join.
const MAX_JOIN_MINUTES: u64 = 30 * 24 * 60;

#[derive(Debug, Serialize)]
struct ChangedHost {
    state: &'static str,
    #[serde(flatten)]
    change: HostChange,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

/// The result of a drain's dry run.
#[derive(Debug, Serialize)]
struct DrainPreview {
    #[serde(flatten)]
    change: HostChange,
    #[serde(flatten)]
    plan: Option<MovePlan>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Show the kernel, eBPF probes, runc, CRIU and store of this host
    #[command(after_help = help::HOST_SHOW_AFTER)]
    Show,
    /// List the hosts of the cluster
    List,
    /// Print a join token, with which new hosts can join the cluster
    #[command(after_help = help::HOST_INVITE_AFTER)]
    Invite {
        /// Lifetime of the token in minutes: at most 30 days, or ten years with --spot [default:
        /// 60, or a year with --spot]
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10 * YEAR_MINUTES))]
        minutes: Option<u64>,
        /// Number of hosts that may join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
        uses: u32,
        /// Make a token for any number of spot hosts, which get no store node and no operator's
        /// rights
        #[arg(long, conflicts_with = "uses")]
        spot: bool,
    },
    /// Move the sandboxes of a host to other hosts, and let the host take no new sandboxes
    Drain {
        /// Name of the host, or the start of its id
        host: String,
        /// Let the host take sandboxes again
        #[arg(long)]
        undo: bool,
        /// Change nothing; print the moves, and warn of sandboxes that would stay or lose their
        /// processes
        #[arg(long, conflicts_with = "undo")]
        dry_run: bool,
    },
    /// Move all sandboxes of a host to other hosts before its machine is taken away
    #[command(long_about = help::HOST_EVACUATE)]
    Evacuate {
        /// Name of the host, or the start of its id
        host: String,
        /// Time until the machine is taken away, such as 90s
        #[arg(long, value_name = "DURATION", value_parser = parse_time)]
        deadline: Duration,
    },
    /// Move sandboxes from full hosts to hosts with more free memory
    Rebalance {
        /// Only print the moves
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove a lost host and its store node, and print a join token for the new machine
    Replace {
        /// Name of the host, or the start of its id
        host: String,
        /// Lifetime of the token in minutes
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43200))]
        minutes: u64,
    },
    /// Remove a drained or lost host permanently. A lost host's store node is removed too
    Remove {
        /// Name of the host, or the start of its id
        host: String,
    },
}

pub(crate) async fn run(command: HostCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        HostCommand::Show => status::run(Default::default(), client, ui).await,
        HostCommand::List => list_hosts(client, ui).await,
        HostCommand::Invite {
            minutes,
            spot: true,
            ..
        } => invite_spot_hosts(client, ui, minutes.unwrap_or(YEAR_MINUTES)).await,
        HostCommand::Invite { minutes, uses, .. } => {
            invite_hosts(client, ui, minutes.unwrap_or(60), uses).await
        }
        HostCommand::Drain {
            host, undo: true, ..
        } => change_host(client, ui, &host, "active").await,
        HostCommand::Drain { host, dry_run, .. } => drain_host(client, ui, &host, dry_run).await,
        HostCommand::Replace { host, minutes } => replace_host(client, ui, &host, minutes).await,
        HostCommand::Evacuate { host, deadline } => {
            evacuate_host(client, ui, &host, deadline).await
        }
        HostCommand::Rebalance { dry_run } => rebalance_hosts(client, ui, dry_run).await,
        HostCommand::Remove { host } => change_host(client, ui, &host, "removed").await,
    }
}

async fn list_hosts(client: &Client, ui: Ui) -> Result<(), Failure> {
    let hosts = client.ask(&calls::list_hosts()).await?;
    ui.print_result(&hosts, || {
        let columns = [
            flexible("HOST"),
            left("ID"),
            left("ADDRESS"),
            left("STATE"),
            right("SANDBOXES"),
            right("MEMORY"),
            right("USED"),
            right("FREE"),
            right("WAITING"),
            left("KERNEL"),
            left("FEATURES"),
        ];
        let row = |h: &HostInfo| {
            let here = if h.is_this { " (this host)" } else { "" };
            vec![
                format!("{}{here}", human::escape(&h.name)),
                h.id.get(..8).unwrap_or(&h.id).to_owned(),
                human::escape(&h.addr),
                human::escape(&h.state),
                h.sandboxes.to_string(),
                human::size(h.memory_bytes),
                h.memory.map_or("-".into(), |m| human::size(m.used_bytes)),
                h.memory.map_or("-".into(), |m| human::size(m.free_bytes)),
                h.memory.map_or("-".into(), |m| m.waiting.to_string()),
                human::escape(&h.kernel),
                human::escape(&h.features.join(",")),
            ]
        };
        table(&columns, hosts.iter().map(row).collect())
    })
}

async fn invite_hosts(client: &Client, ui: Ui, minutes: u64, uses: u32) -> Result<(), Failure> {
    if minutes > MAX_JOIN_MINUTES {
        let text = format!("without --spot, --minutes is at most {MAX_JOIN_MINUTES}");
        return Err(Failure::usage(text));
    }
    let request = InviteHosts {
        minutes,
        uses,
        spot: false,
    };
    let invitation = client.ask(&calls::invite_hosts(&request)).await?;
    explain_joining(ui);
    ui.print_result(&invitation, || invitation.token.clone())
}

async fn invite_spot_hosts(client: &Client, ui: Ui, minutes: u64) -> Result<(), Failure> {
    let request = InviteHosts {
        minutes,
        uses: 0,
        spot: true,
    };
    let invitation = client.ask(&calls::invite_hosts(&request)).await?;
    ui.note("on each spot host, set `spot` and `join` in /etc/tidepool/host.toml and restart it");
    if let Some(serial) = invitation.serial.as_ref().and_then(|s| s.get(..8)) {
        let serial = human::escape(serial);
        ui.note(&format!(
            "`tidepool certificate revoke {serial}` shuts out all hosts with this token"
        ));
    }
    ui.print_result(&invitation, || invitation.token.clone())
}

fn explain_joining(ui: Ui) {
    ui.note("on the new host, set `listen` and `join` in /etc/tidepool/host.toml and restart it");
    ui.note("without the service, run: tidepool-host --listen HOST:PORT --join TOKEN");
}

/// Sets the state of a host, and reports the effects on stderr.
async fn set_state(
    client: &Client,
    ui: Ui,
    host: &str,
    state: &'static str,
) -> Result<ChangedHost, Failure> {
    let request = ChangeHost {
        state: state.to_owned(),
    };
    let change = client.ask(&calls::change_host(host, &request)).await?;
    if let Some(node) = change.removed_node {
        ui.note(&format!("removed its store node {node} too"));
    }
    for warning in &change.warnings {
        ui.warn(&human::escape(warning));
    }
    let token = None;
    Ok(ChangedHost {
        state,
        change,
        token,
    })
}

async fn change_host(
    client: &Client,
    ui: Ui,
    host: &str,
    state: &'static str,
) -> Result<(), Failure> {
    let changed = set_state(client, ui, host, state).await?;
    ui.print_result(&changed, || format!("{} is {state}", human::escape(host)))
}

/// Lists the hosts that a name or the start of an id means, without removed ones.
fn select_hosts<'a>(hosts: &'a [HostInfo], which: &str) -> Vec<&'a HostInfo> {
    let is_meant = |h: &&HostInfo| h.name == which || (which.len() >= 4 && h.id.starts_with(which));
    let meant = hosts.iter().filter(is_meant);
    meant.filter(|host| host.state != "removed").collect()
}

async fn drain_host(client: &Client, ui: Ui, host: &str, dry_run: bool) -> Result<(), Failure> {
    let hosts = client.ask(&calls::list_hosts()).await?;
    let name = human::escape(host);
    let meant = select_hosts(&hosts, host);
    let is_other = |h: &&HostInfo| h.state == "active" && !meant.contains(h);
    let warning = match hosts.iter().filter(is_other).count() {
        _ if meant.is_empty() => None,
        0 => Some(format!(
            "{name} is the last active host: no host can take its sandboxes"
        )),
        1 => Some(format!(
            "without {name}, one active host is left: its sandboxes cannot fail over"
        )),
        _ => None,
    };
    let mut warnings = Vec::from_iter(warning);
    let mut plan = None;
    // A sandbox whose move waits counts for its new host already.
    let may_run_sandboxes = |host: &&&HostInfo| host.sandboxes > 0 || host.state == "draining";
    if let Some(drained) = meant.iter().find(may_run_sandboxes) {
        let mut sandboxes = client.ask(&calls::list_living_sandboxes()).await?;
        sandboxes.retain(|sandbox| sandbox.host.as_ref() == Some(&drained.name));
        warnings.extend(sandboxes.iter().filter_map(describe_drain_risk));
        // A lost host reports no memory, and has no plan.
        if drained.memory.is_some() {
            match client.ask(&calls::plan_drain(&drained.id)).await {
                Ok(found) => warnings.extend(describe_stays(plan.insert(found))),
                Err(e) if dry_run => return Err(e),
                Err(_) => warnings.push(format!("{name} does not tell which sandboxes will stay")),
            }
        }
    }
    warnings.iter().for_each(|warning| ui.warn(warning));
    if dry_run && meant.is_empty() {
        let text = format!("there is no host {name}; `tidepool host list` lists all hosts");
        return Err(Failure::new(ErrorKind::NotFound, text));
    }
    if dry_run {
        let change = HostChange {
            warnings,
            ..HostChange::default()
        };
        let preview = DrainPreview { change, plan };
        return ui.print_result(&preview, || {
            let moves = preview.plan.as_ref().map(|plan| describe_moves(plan, true));
            format!("{}{name} is unchanged", moves.unwrap_or_default())
        });
    }
    change_host(client, ui, host, "draining").await
}

fn describe_stays(plan: &MovePlan) -> Vec<String> {
    let texts = (plan.stays.iter()).map(|s| format!("sandbox {} stays: {}", s.sandbox, s.reason));
    let waits = plan.moves.iter().filter_map(|planned| {
        let command = planned.waits_for.as_ref()?;
        let name = &planned.sandbox;
        Some(format!(
            "sandbox {name} stays until the end of `{command}`, which reads input"
        ))
    });
    texts
        .chain(waits)
        .map(|text| human::escape(&text))
        .collect()
}

/// Describes each move on a line of its own.
fn describe_moves(plan: &MovePlan, is_dry_run: bool) -> String {
    let verb = if is_dry_run { "would move" } else { "moved" };
    let texts =
        (plan.moves.iter()).map(|m| format!("{} {verb} from {} to {}", m.sandbox, m.from, m.to));
    texts.map(|text| human::escape(&text) + "\n").collect()
}

async fn rebalance_hosts(client: &Client, ui: Ui, dry_run: bool) -> Result<(), Failure> {
    let call = calls::rebalance_hosts(&RebalanceHosts { dry_run });
    let plan = client.ask(&call).await?;
    for stay in describe_stays(&plan) {
        ui.warn(&stay);
    }
    ui.print_result(&plan, || {
        let count = human::count(plan.moves.len() as u64, "move", "moves");
        format!("{}{count}", describe_moves(&plan, dry_run))
    })
}

/// Warns of a sandbox whose last turn could not save its processes.
fn describe_drain_risk(sandbox: &SandboxInfo) -> Option<String> {
    let (risk, why) = match (&sandbox.capture_error, &sandbox.lacks_processes) {
        (Some(why), _) => ("may lose its processes, or hold up the drain", why),
        (None, Some(why)) => ("will keep its files, but may lose its processes", why),
        (None, None) => return None,
    };
    Some(human::escape(&format!(
        "sandbox {} {risk}: {why}",
        sandbox.name
    )))
}

async fn replace_host(client: &Client, ui: Ui, host: &str, minutes: u64) -> Result<(), Failure> {
    let end = tokio::time::Instant::now() + LOSS_WAIT;
    loop {
        let hosts = client.ask(&calls::list_hosts()).await?;
        let meant = select_hosts(&hosts, host);
        // The daemon refuses a name that is unknown or ambiguous.
        let [living] = meant.as_slice() else { break };
        if living.state == "lost" {
            break;
        }
        if living.is_this || tokio::time::Instant::now() >= end {
            let text = format!("{} is not lost", human::escape(host));
            return Err(Failure::new(ErrorKind::Conflict, text).hint(
                "to replace a working host, let the new host join, then drain the old host",
            ));
        }
        tokio::time::sleep(LOSS_POLL).await;
    }
    let mut changed = set_state(client, ui, host, "removed").await?;
    let request = InviteHosts {
        minutes,
        uses: 1,
        spot: false,
    };
    let token = match client.ask(&calls::invite_hosts(&request)).await {
        Err(e) if e.kind() == Some(ErrorKind::Denied) => {
            ui.note(
                "with a separate store there is no token: give the new host `store`, \
                 `store-identity` and the domain key",
            );
            return ui.print_result(&changed, || format!("{} is removed", human::escape(host)));
        }
        invitation => invitation?.token,
    };
    explain_joining(ui);
    changed.token = Some(token.clone());
    ui.print_result(&changed, || token)
}

/// Names the sandboxes that wait for memory. An evacuation moves sandboxes that fit nowhere.
async fn warn_of_waits(client: &Client, ui: Ui) {
    tokio::time::sleep(ARRIVAL_TIME).await;
    let listed = client.ask(&calls::list_living_sandboxes()).await;
    for sandbox in listed.unwrap_or_default() {
        if let Some(why) = &sandbox.stranded {
            let text = format!("{} is saved, but runs nowhere: {why}", sandbox.name);
            ui.warn(&human::escape(&text));
        }
    }
}

async fn evacuate_host(
    client: &Client,
    ui: Ui,
    host: &str,
    deadline: Duration,
) -> Result<(), Failure> {
    let request = EvacuateHost {
        deadline_ms: u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX),
    };
    let done = client.ask(&calls::evacuate_host(host, &request)).await?;
    let moved = human::count(done.moved, "sandbox", "sandboxes");
    ui.print_result(&done, || format!("{moved} left {}", human::escape(host)))?;
    if done.moved > 0 {
        let _ = tokio::time::timeout(WARNING_TIME, warn_of_waits(client, ui)).await;
    }
    if done.remaining.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = done.remaining.iter().map(|n| human::escape(n)).collect();
    let text = format!("still on {}: {}", human::escape(host), names.join(", "));
    Err(Failure::partial(text)
        .already_reported()
        .hint("if the machine ends now, other hosts restore these from their last checkpoint"))
}
