//! `tidepool node`: the nodes of the store cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use tidepool_proto::NodeId;
use tidepool_proto::cluster::NodeState;
use tidepool_startup::address::Address;
use tidepool_store_client::{Client, NodeStatus};

use crate::failure::Failure;
use crate::human;
use crate::store::connect;
use crate::ui::{Ui, flexible, left, right, table};

/// Arguments of all node commands. The defaults need a node that listens on loopback, and a
/// certificate in `/etc/tidepool/operator`.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Address of a store node; repeatable, the nodes are tried in order
    #[arg(
        long,
        global = true,
        env = "TIDEPOOL_STORE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:7480"
    )]
    store: Vec<Address>,
    /// Directory with an operator's certificate
    #[arg(
        long,
        global = true,
        env = "TIDEPOOL_IDENTITY",
        value_name = "DIR",
        default_value = "/etc/tidepool/operator"
    )]
    identity: PathBuf,
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes with their state, load and free space
    List,
    /// Print a token that lets new nodes join the cluster
    Join {
        /// Lifetime of the token in minutes
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=43200))]
        minutes: u64,
        /// Number of nodes that may join with the token
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
        uses: u32,
    },
    /// Move all shards away from a node, so that it can be removed
    Drain {
        /// Node number, as in `node list`
        node: NodeId,
        /// Let the node hold shards again
        #[arg(long)]
        undo: bool,
    },
    /// Remove a drained or lost node for good
    Remove {
        /// Node number, as in `node list`
        node: NodeId,
        /// Remove a node that still has shards, because its data is lost for good
        #[arg(long)]
        dead: bool,
    },
}

/// One node in the output of `node list`.
#[derive(Debug, Serialize)]
struct NodeInfo {
    id: NodeId,
    addr: String,
    zone: String,
    state: &'static str,
    reachable: bool,
    /// The number of raft groups with a replica on this node. Every member holds meta, so a drained
    /// node has 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<usize>,
    /// The number of those groups that this node leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    leads: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    chunks: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    chunk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    free_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    full: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    corruptions: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct JoinToken {
    token: String,
    minutes: u64,
    uses: u32,
}

#[derive(Debug, Serialize)]
struct ChangedNode {
    id: NodeId,
    state: &'static str,
}

pub(crate) async fn run(args: NodeArgs, ui: Ui) -> Result<(), Failure> {
    let client = connect(&args.store, &args.identity).await?;
    match args.command {
        NodeCommand::List => list_nodes(&client, ui).await,
        NodeCommand::Join { minutes, uses } => print_join_token(&client, ui, minutes, uses).await,
        NodeCommand::Drain { node, undo } => {
            let state = if undo {
                NodeState::Active
            } else {
                NodeState::Draining
            };
            change_node(&client, ui, node, state, false).await
        }
        NodeCommand::Remove { node, dead } => {
            change_node(&client, ui, node, NodeState::Removed, dead).await
        }
    }
}

async fn list_nodes(client: &Client, ui: Ui) -> Result<(), Failure> {
    let nodes: Vec<NodeInfo> = client.nodes().await?.into_iter().map(node_info).collect();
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
        let row = |n: &NodeInfo| {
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

fn node_info(node: NodeStatus) -> NodeInfo {
    let mut info = NodeInfo {
        id: node.id,
        addr: node.addr,
        zone: node.zone,
        state: node.state.name(),
        reachable: node.answer.is_ok(),
        replicas: None,
        leads: None,
        chunks: None,
        chunk_bytes: None,
        free_bytes: None,
        full: None,
        corruptions: None,
        error: None,
    };
    match node.answer {
        Ok((status, topology)) => {
            let here = topology.groups.iter().filter(|g| g.here);
            let led = here.clone().filter(|g| g.leader == node.id.0);
            info.replicas = Some(here.count());
            info.leads = Some(led.count());
            info.chunks = Some(status.chunks);
            info.chunk_bytes = Some(status.chunk_bytes);
            info.free_bytes = Some(status.free_bytes);
            info.full = Some(status.full);
            info.corruptions = Some(status.corruptions);
        }
        Err(e) => info.error = Some(e.to_string()),
    }
    info
}

async fn print_join_token(client: &Client, ui: Ui, minutes: u64, uses: u32) -> Result<(), Failure> {
    let ttl = Duration::from_secs(minutes * 60);
    let token = client.issue_token(ttl, uses).await?;
    ui.note(
        "run this on the new node: tidepool-store join --data DIR --listen ADDRESS --token TOKEN",
    );
    let result = JoinToken {
        token,
        minutes,
        uses,
    };
    ui.print_result(&result, || result.token.clone())
}

/// Sets the state of a node. `dead` allows the removal of a lost node that still has replicas.
async fn change_node(
    client: &Client,
    ui: Ui,
    node: NodeId,
    state: NodeState,
    dead: bool,
) -> Result<(), Failure> {
    client.change_node(node, state, dead).await?;
    let changed = ChangedNode {
        id: node,
        state: state.name(),
    };
    ui.print_result(&changed, || format!("node {node} is {}", state.name()))
}
