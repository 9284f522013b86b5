//! The identity of a data directory: its cluster and its node id, written once to `node.json`.
//!
//! `Node::start` reads it. The first start or a join creates it.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tidepool_proto::NodeId;
use tidepool_store_state_machine::ShardMap;

use crate::error::StoreError;
use crate::storage::files;

const FILE: &str = "node.json";
const FORMAT: u32 = 1;
/// The id of the node that creates a cluster.
const FIRST_NODE: NodeId = NodeId(1);
/// Exists while a node joins, so that its directory is not mistaken for a new cluster's.
pub(crate) const JOIN_MARKER: &str = "joining";
/// Exists while a refounding changes the directory.
pub(crate) const REFOUNDING_MARKER: &str = "refounding";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    format: u32,
    /// The cluster's id, in hex.
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    shards: u32,
    /// The failure domain that the node gave when it created or joined the cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) zone: String,
}

impl Identity {
    /// Reads the identity, or creates a new cluster with this node alone.
    pub(crate) fn open(
        data: &Path,
        shards: u32,
        zone: &str,
    ) -> Result<(Self, ShardMap), StoreError> {
        if data.join(REFOUNDING_MARKER).exists() {
            return Err(StoreError::Config(format!(
                "the refounding in {} was interrupted: run `tidepool-store refound` again",
                data.display()
            )));
        }
        let identity = match Self::read(data)? {
            Some(identity) => identity,
            None if data.join(JOIN_MARKER).exists() => {
                return Err(StoreError::Config(format!(
                    "{} belongs to a node that has not finished joining a cluster: join again",
                    data.display()
                )));
            }
            None => {
                let cluster = format!("{:032x}", rand::random::<u128>());
                Self::create(data, cluster, FIRST_NODE, shards, zone)?
            }
        };
        let map = ShardMap::new(identity.shards).filter(|_| identity.node.0 != 0);
        let map = map.ok_or_else(|| {
            StoreError::Damaged(format!(
                "{} is damaged: node {}, {} shards",
                data.join(FILE).display(),
                identity.node,
                identity.shards
            ))
        })?;
        Ok((identity, map))
    }

    /// Reads the identity, if there is one.
    pub(crate) fn read(data: &Path) -> Result<Option<Self>, StoreError> {
        let path = data.join(FILE);
        let identity: Self = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|e| StoreError::Damaged(format!("{} is damaged: {e}", path.display())))?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(StoreError::io(path, e)),
        };
        if identity.format != FORMAT {
            return Err(StoreError::Damaged(format!(
                "{} has format {}, this version reads {FORMAT}",
                path.display(),
                identity.format
            )));
        }
        Ok(Some(identity))
    }

    /// Reads the identity of a directory that must have one.
    pub(crate) fn require(data: &Path) -> Result<Self, StoreError> {
        Self::read(data)?.ok_or_else(|| {
            StoreError::Config(format!(
                "{} is not the data directory of a store node; on a host, use STATE/store",
                data.display()
            ))
        })
    }

    /// Whether this node created the cluster.
    pub(crate) fn is_first(&self) -> bool {
        self.node == FIRST_NODE
    }

    /// Writes the identity of a new directory.
    pub(crate) fn create(
        data: &Path,
        cluster: String,
        node: NodeId,
        shards: u32,
        zone: &str,
    ) -> Result<Self, StoreError> {
        if ShardMap::new(shards).is_none() {
            return Err(StoreError::Config(format!(
                "a cluster cannot have {shards} shards"
            )));
        }
        let identity = Identity {
            format: FORMAT,
            cluster,
            node,
            shards,
            zone: zone.to_owned(),
        };
        let text =
            serde_json::to_vec_pretty(&identity).map_err(|e| StoreError::Config(e.to_string()))?;
        files::write_atomic(&data.join(FILE), &text, 0o600)?;
        Ok(identity)
    }
}
