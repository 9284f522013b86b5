//! The configuration of a node, filled in by `tidepool-store` or by a host that embeds a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tidepool_proto::DomainId;
use tidepool_startup::address::Address;

use crate::upkeep_options::UpkeepOptions;

/// Shards of a cluster that a first start creates, embedded or by `tidepool-store run`. `init` has
/// its own default.
const DEFAULT_SHARDS: u32 = 4;

#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// Holds everything that the node keeps. Created at the first start.
    pub data_dir: PathBuf,
    /// Address to serve on. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// Writes are refused if the disk has less free space than this, in bytes.
    pub reserve_bytes: u64,
    /// Address at which nodes and clients reach this one, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// Names at which it looks for nodes that do not answer at their listed address.
    pub peers: Vec<Address>,
    /// Dedup domain of the host in whose process the node runs. See
    /// [`Node::client_identity`](crate::Node::client_identity).
    pub domain: DomainId,
    /// Failure domain of this node, stored when it creates or joins a cluster. At a start, empty
    /// means the stored one.
    pub zone: String,
    /// Number of shards of a cluster that this node creates. Splits add more as it grows.
    pub shards: u32,
    /// Lifetime of the certificates of this node and of a host that embeds it. Default: three years
    /// for the node, one for the host.
    pub certificate_lifetime: Option<Duration>,
    pub upkeep: UpkeepOptions,
    /// The node applies rules, collects and scrubs by itself. Off for a mere look at a directory.
    pub runs_upkeep: bool,
    /// Free space below which the host that embeds this node refuses large turns, in bytes.
    pub kept_bytes: Option<u64>,
}

impl NodeConfig {
    /// A node for this process only: loopback, any port, 64 MiB reserve.
    pub fn embedded(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            listen: ([127, 0, 0, 1], 0).into(),
            reserve_bytes: 64 << 20,
            advertise: None,
            peers: Vec::new(),
            domain: DomainId::default(),
            zone: String::new(),
            shards: DEFAULT_SHARDS,
            certificate_lifetime: None,
            upkeep: UpkeepOptions::default(),
            runs_upkeep: true,
            kept_bytes: None,
        }
    }
}
