//! `tidepool host`: the hosts of the cluster.

use std::time::Duration;

use clap::Subcommand;
use tidepool_host_client::calls;
use tidepool_proto::api::{ChangeHost, EvacuateHost, HostInfo, InviteHosts};

use crate::client::Client;
use crate::commands::status;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Show the kernel, eBPF probes, runc, CRIU and store of this host
    #[command(after_help = help::STATUS_AFTER)]
    Show,
    /// List the hosts of the cluster
    List,
    /// Print a token that lets new hosts join the cluster
    #[command(after_help = help::HOST_INVITE_AFTER)]
    Invite {
        /// Lifetime of the token in minutes
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43200))]
        minutes: u64,
        /// Number of hosts that may join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
        uses: u32,
    },
    /// Move all sandboxes of a host to others
    Drain {
        /// Name of the host, or the start of its id
        host: String,
        /// Let the host take sandboxes again
        #[arg(long)]
        undo: bool,
    },
    /// Move all sandboxes of a host to others before its machine is taken away
    #[command(long_about = help::HOST_EVACUATE)]
    Evacuate {
        /// Name of the host, or the start of its id
        host: String,
        /// Time until the machine ends, such as 90s
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        deadline: Duration,
    },
    /// Remove a drained or lost host for good
    Remove {
        /// Name of the host, or the start of its id
        host: String,
    },
}

pub(crate) async fn run(command: HostCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        HostCommand::Show => status::run(client, ui).await,
        HostCommand::List => list_hosts(client, ui).await,
        HostCommand::Invite { minutes, uses } => invite_hosts(client, ui, minutes, uses).await,
        HostCommand::Drain { host, undo } => {
            let state = if undo { "active" } else { "draining" };
            change_host(client, ui, &host, state).await
        }
        HostCommand::Evacuate { host, deadline } => {
            evacuate_host(client, ui, &host, deadline).await
        }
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
            left("KERNEL"),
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
                human::escape(&h.kernel),
            ]
        };
        table(&columns, hosts.iter().map(row).collect())
    })
}

async fn invite_hosts(client: &Client, ui: Ui, minutes: u64, uses: u32) -> Result<(), Failure> {
    let request = InviteHosts { minutes, uses };
    let invitation = client.ask(&calls::invite_hosts(&request)).await?;
    ui.note("on the new host, set `listen` and `join` in /etc/tidepool/host.toml and restart it");
    ui.note("without the service, run: tidepool-host --listen HOST:PORT --join TOKEN");
    ui.print_result(&invitation, || invitation.token.clone())
}

async fn change_host(client: &Client, ui: Ui, host: &str, state: &str) -> Result<(), Failure> {
    let request = ChangeHost {
        state: state.to_owned(),
    };
    client.ask(&calls::change_host(host, &request)).await?;
    ui.print_result(&request, || format!("{} is {state}", human::escape(host)))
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
    if done.remaining.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = done.remaining.iter().map(|n| human::escape(n)).collect();
    let text = format!("still on {}: {}", human::escape(host), names.join(", "));
    Err(Failure::partial(text)
        .already_reported()
        .hint("if the machine ends now, others restore them from their last checkpoint"))
}
