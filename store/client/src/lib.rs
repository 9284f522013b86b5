//! The client of a store cluster, over QUIC with mutual TLS.
//!
//! Hosts and the command line use it, and so do store nodes, to reach groups that others lead.
//!
//! A client needs the address of one node and learns the others from it. It reads chunks from the
//! nearest replica and sends everything else about a group to its leader. Every request is
//! idempotent, so the client repeats it until a node answers or the deadline passes.
//!
//! The client checks the checksum of each body it receives. Only the holder of the domain key can
//! check that a body belongs to its name ([`tidepool_proto::DomainKey::open`]).
//!
//! Memory for requests in flight is bounded: their number and the size of frames are limited, and
//! large calls are split. The caller limits what it asks for at once.
//!
//! Layers, from top to bottom; imports go down:
//! - `host_tls`: TLS of the hosts' API, for the same certificates
//! - [`event_queue`]: events on their way into the log
//! - [`operator`]: an operator's tasks, each of several requests
//! - `client`: the methods of [`Client`], one file for each subject
//! - `routing`: chooses a node for each request, repeats it, and splits it by shard
//! - `connection`: QUIC connections, frames, and the detection of silent nodes
//! - `config`, `identity`, `certificate`, `records`, `error`, `futures`: types and helpers for all
//!   of the above
//!
//! ```no_run
//! use std::path::Path;
//! use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // `tidepool-store issue-client --data DIR --out host` writes the certificate.
//! let identity = ClientIdentity::load(Path::new("host"))?;
//! let client = Client::connect(ClientConfig::new(vec!["10.0.0.1:7420".parse()?], identity)).await?;
//! for image in client.images().await? {
//!     println!("{image:?}");
//! }
//! # Ok(())
//! # }
//! ```

pub mod certificate;
mod client;
mod config;
mod connection;
mod error;
pub mod event_queue;
mod futures;
pub mod host_tls;
mod identity;
pub mod operator;
mod records;
mod routing;

pub use client::Client;
pub use client::backups::{HistoryPage, HistoryTable, Inventory};
pub use client::cluster::NodeStatus;
pub use client::lookups::SandboxChanges;
pub use config::ClientConfig;
// Store nodes use these too.
pub use connection::tls::tls_config;
pub use connection::{buffers, frame, transport};
pub use error::ClientError;
pub use identity::{ClientIdentity, IdentityError};
pub use records::{Commit, ExpiryFacts, Pinned, PutStats, SandboxRecord, StoreStatus};
pub use routing::own_node::{OwnNode, OwnReply};
