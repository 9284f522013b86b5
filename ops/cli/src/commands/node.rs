//! `tidepool node`: the nodes of the store cluster.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::Serialize;
use tidepool_proto::api::store::{InviteNodes, SetNodeState, StoreNode, WantedNodeState};
use tidepool_proto::{ErrorKind, NodeId};
use tidepool_startup::address::Address;
use tidepool_store_client::operator::redundancy::foresee_departure;

use crate::client::Client;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::store::{Store, StoreArgs};
use crate::ui::{Ui, flexible, left, right, table};

/// The address of a store node that listens on loopback.
const LOCAL_NODE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// Arguments of all node commands.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Ask this store node directly instead of a host; repeatable [default: 127.0.0.1:7480, if a
    /// node listens there and you have an operator's certificate]
    #[arg(
        long,
        global = true,
        env = "TIDEPOOL_STORE",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    store: Vec<Address>,
    /// Directory with an operator's certificate [default: /etc/tidepool/operator]
    #[arg(long, global = true, env = "TIDEPOOL_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes with their state, load and free space
    #[command(after_help = help::NODE_LIST_AFTER)]
    List,
    /// Print a join token, with which new nodes can join the cluster
    Join {
        /// Lifetime of the token in minutes
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43200))]
        minutes: u64,
        /// Number of nodes that may join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
        uses: u32,
    },
    /// Move all shards away from a node, so that you can remove the node
    Drain {
        /// Node number, as in `node list`
        node: NodeId,
        /// Let the node hold shards again
        #[arg(long)]
        undo: bool,
        /// Change nothing, and only warn if the drain would leave fewer copies of the data
        #[arg(long, conflicts_with = "undo")]
        dry_run: bool,
    },
    /// Remove a permanently lost node, and print a join token for the new node
    Replace {
        /// Node number, as in `node list`
        node: NodeId,
        /// Lifetime of the token in minutes
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43200))]
        minutes: u64,
    },
    /// Remove a drained or lost node permanently
    Remove {
        /// Node number, as in `node list`
        node: NodeId,
        /// Remove the node although it still has shards, because its data is permanently lost
        #[arg(long)]
        dead: bool,
    },
}

#[derive(Debug, Serialize)]
struct ChangedNode {
    id: NodeId,
    state: WantedNodeState,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

pub(crate) async fn run(args: NodeArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let mut way = StoreArgs {
        store: args.store,
        identity: args.identity,
    };
    let names_nothing = way.store.is_empty() && !client.has_named_hosts();
    if names_nothing && way.find_identity().is_some() && is_taken(LOCAL_NODE) {
        way.store.push(Address::Ip(LOCAL_NODE));
    }
    let store = way.open(client).await?;
    match args.command {
        NodeCommand::List => list_nodes(&store, ui).await,
        NodeCommand::Join { minutes, uses } => print_join_token(&store, ui, minutes, uses).await,
        NodeCommand::Drain {
            node, undo: true, ..
        } => {
            let state = WantedNodeState::Active;
            change_node(&store, ui, node, SetNodeState { state, dead: false }).await
        }
        NodeCommand::Drain {
            node,
            dry_run: true,
            ..
        } => preview_drain(&store, ui, node).await,
        NodeCommand::Drain { node, .. } => {
            let state = WantedNodeState::Draining;
            change_node(&store, ui, node, SetNodeState { state, dead: false }).await
        }
        NodeCommand::Replace { node, minutes } => replace_node(&store, ui, node, minutes).await,
        NodeCommand::Remove { node, dead } => {
            let state = WantedNodeState::Removed;
            change_node(&store, ui, node, SetNodeState { state, dead }).await
        }
    }
}

/// Returns whether a program listens on a UDP address of this machine. Asking it would take a
/// whole time-out if none does.
fn is_taken(addr: SocketAddr) -> bool {
    UdpSocket::bind(addr).is_err_and(|e| e.kind() == std::io::ErrorKind::AddrInUse)
}

async fn list_nodes(store: &Store, ui: Ui) -> Result<(), Failure> {
    let nodes = store.list_nodes().await?;
    ui.print_result(&nodes, || {
        let columns = [
            right("NODE"),
            flexible("HOST:PORT"),
            left("ZONE"),
            left("STATE"),
            right("REPLICAS"),
            right("LEADS"),
            right("CHUNKS"),
            right("SIZE"),
            right("FREE"),
            left("ANSWER"),
        ];
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let row = |n: &StoreNode| {
            vec![
                n.id.to_string(),
                human::escape(&n.addr),
                if n.zone.is_empty() {
                    "-".to_owned()
                } else {
                    human::escape(&n.zone)
                },
                n.state.to_owned(),
                or_dash(n.replicas.map(|r| r.to_string())),
                or_dash(n.leads.map(|l| l.to_string())),
                or_dash(n.chunks.map(|c| c.to_string())),
                or_dash(n.chunk_bytes.map(human::size)),
                or_dash(n.free_bytes.map(human::size)),
                match (&n.error, n.full, n.corruptions) {
                    (Some(e), ..) => human::escape(e),
                    (None, Some(true), Some(c)) if c > 0 => {
                        format!("full, {}", human::count(c, "damage", "damages"))
                    }
                    (None, Some(true), _) => "full".to_owned(),
                    (None, _, Some(c)) if c > 0 => human::count(c, "damage", "damages"),
                    _ => "ok".to_owned(),
                },
            ]
        };
        table(&columns, nodes.iter().map(row).collect())
    })
}

async fn print_join_token(store: &Store, ui: Ui, minutes: u64, uses: u32) -> Result<(), Failure> {
    let invitation = store.invite_nodes(&InviteNodes { minutes, uses }).await?;
    ui.note(
        "run this on the new node: tidepool-store join --data DIR --listen ADDRESS --token TOKEN",
    );
    ui.print_result(&invitation, || invitation.token.clone())
}

async fn change_node(
    store: &Store,
    ui: Ui,
    id: NodeId,
    request: SetNodeState,
) -> Result<(), Failure> {
    let mut warnings = Vec::new();
    if request.state == WantedNodeState::Draining {
        warnings = foresee_departure(&store.list_nodes().await?, id);
        warnings.iter().for_each(|warning| ui.warn(warning));
    }
    store.change_node(id, &request).await?;
    let state = request.state;
    ui.print_result(
        &ChangedNode {
            id,
            state,
            warnings,
        },
        || format!("node {id} is {state:?}").to_lowercase(),
    )
}

async fn preview_drain(store: &Store, ui: Ui, id: NodeId) -> Result<(), Failure> {
    let nodes = store.list_nodes().await?;
    if !nodes.iter().any(|node| node.id == id) {
        let text = format!("there is no node {id}; see `tidepool node list`");
        return Err(Failure::new(ErrorKind::NotFound, text));
    }
    let warnings = foresee_departure(&nodes, id);
    warnings.iter().for_each(|warning| ui.warn(warning));
    let preview = serde_json::json!({"id": id, "warnings": warnings});
    ui.print_result(&preview, || format!("node {id} is unchanged"))
}

async fn replace_node(store: &Store, ui: Ui, id: NodeId, minutes: u64) -> Result<(), Failure> {
    let nodes = store.list_nodes().await?;
    if nodes.iter().any(|node| node.id == id && node.reachable) {
        return Err(
            Failure::new(ErrorKind::Conflict, format!("node {id} is not lost"))
                .hint("to replace a working node, let the new node join, then drain the old node"),
        );
    }
    let state = WantedNodeState::Removed;
    store
        .change_node(id, &SetNodeState { state, dead: true })
        .await?;
    ui.note(&format!("node {id} is removed"));
    print_join_token(store, ui, minutes, 1).await
}
