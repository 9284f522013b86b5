//! The choice of ports whose HTTP responses end only after a checkpoint. The daemon has one, and a
//! sandbox's metadata may replace it. `ports.rs` follows it.

use std::collections::BTreeMap;
use std::str::FromStr;

/// The name of the choice in a sandbox's metadata.
const METADATA_KEY: &str = "tidepool.durable_ports";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DurablePorts {
    All,
    Only(Vec<u16>),
}

impl DurablePorts {
    pub(crate) fn from_metadata(
        metadata: &BTreeMap<String, String>,
    ) -> Result<Option<Self>, String> {
        let parsed = metadata.get(METADATA_KEY).map(|text| text.parse());
        (parsed.transpose()).map_err(|why| format!("the metadata {METADATA_KEY}: {why}"))
    }

    pub(crate) fn contains(&self, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Only(ports) => ports.contains(&port),
        }
    }
}

impl FromStr for DurablePorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(Self::All),
            "none" => Ok(Self::Only(Vec::new())),
            _ => {
                let ports: Result<_, _> = text.split(',').map(|port| port.trim().parse()).collect();
                let refuse =
                    |_| format!("{text:?} is not `all`, `none` or a list such as 80,49999");
                ports.map(Self::Only).map_err(refuse)
            }
        }
    }
}
