//! A store node of Tidepool: keeps chunks, checkpoints and turns on a replicated, verified store.
//!
//! [`Node::start`] runs a node inside any process; the program `tidepool-store` runs one alone.
//! Clients reach both through [`tidepool_store_client`]. A new data directory becomes a cluster of
//! one node.
//!
//! A *group* is a raft group: one of the shards, or the *meta group*, which keeps nodes, hosts,
//! images and the names of sandboxes. A *row* is a key with its value in the state of a group.
//!
//! # Layers
//! Imports go down this list.
//!
//! | module | content |
//! |---|---|
//! | `node`, `server` | start and stop; QUIC connections and their limits |
//! | [`monitor`] | a node's metrics, and its routes for Prometheus and load balancers |
//! | `refounding` | a new cluster from the directory of a stopped node |
//! | `api` | requests of clients and the permissions of roles |
//! | `maintenance` | garbage collection, scrubbing, automatic retention, cleaning up |
//! | `membership` | joining, the list of nodes, certificates; records and supervisor of hosts |
//! | `context` | the parts of a running node that all of the above work with |
//! | `replication` | the raft groups of this node, and its connections to other nodes |
//! | `storage` | database, chunk bodies in segment files |
//!
//! `membership::pki` and `maintenance::free_space` use `storage` at most, so `context` and
//! `replication` may import them.
//!
//! # A write
//! The API stores the bodies of new chunks and proposes a command that names them. The driver makes
//! the logs of all groups durable with one sync, applies committed commands through the pure state
//! machine, and then answers.
//!
//! # Invariants
//! - A write is acknowledged only after the sync that makes it durable. Bodies are durable no later
//!   than the log entry that names them.
//! - The applied index is written in the same batch as the state it belongs to.
//! - Every body and record is verified when it is read. Damage is an error, and is counted.
//! - A failed write or sync stops the node. A full disk only refuses writes.
//!
//! # Example
//! ```
//! use tidepool_proto::{DomainKey, SessionId};
//! use tidepool_store_client::{Client, ClientConfig};
//! use tidepool_store_node::{Node, NodeConfig};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir()?;
//! let node = Node::start(NodeConfig::embedded(dir.path())).await?;
//! let config = ClientConfig::new(vec![node.local_addr()], node.client_identity());
//! let client = Client::connect(config).await?;
//!
//! let key = DomainKey::new([7; 32]);
//! let name = key.name(b"hello");
//! let body = key.encode(&name, b"hello", &[], None);
//! client.put(SessionId([1; 16]), vec![(name, body.clone().into())]).await?;
//! assert_eq!(client.get(&[name]).await?, [body]);
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```

mod api;
mod clock;
mod cluster_time;
mod config;
mod context;
mod error;
mod maintenance;
mod membership;
pub mod monitor;
mod named_images;
mod node;
mod own_bodies;
mod refounding;
mod replication;
mod request_error;
mod request_memory;
mod server;
mod stats;
mod storage;
mod upkeep_options;

pub use config::NodeConfig;
pub use error::StoreError;
pub use maintenance::gc;
pub use maintenance::scrub::ScrubReport;
pub use membership::caller::{Role, holder_of, role_of, role_of_identity};
pub use membership::founding::found_or_join;
pub use membership::issued::CertificateOrder;
pub use membership::join::Token;
pub use membership::renewal::HostIssuer;
pub use membership::secret::StoreSecret;
pub use node::Node;
pub use own_bodies::OwnBodies;
pub use refounding::{RefoundOrder, RefoundOutcome, refound};
pub use stats::NodeStats;
pub use storage::bodies::{NoPeers, PeerBodies};
pub use storage::body_guard::{Held, Holds};
pub use storage::{bodies, db, segments};
pub use tidepool_store_client::ClientIdentity;
pub use upkeep_options::UpkeepOptions;
