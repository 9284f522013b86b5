//! The agent profile and the model servers that a sandbox's metadata names. E2B's API has no
//! options for them.

use std::collections::BTreeMap;

const AGENT_KEY: &str = "tidepool.agent";
const SERVERS_KEY: &str = "tidepool.model_at";

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AgentSettings {
    pub(crate) agent: Option<String>,
    pub(crate) model_at: Vec<String>,
}

impl AgentSettings {
    /// The host checks the values.
    pub(crate) fn from_metadata(metadata: &BTreeMap<String, String>) -> Self {
        let lists = metadata.get(SERVERS_KEY).into_iter();
        let servers = lists.flat_map(|list| list.split(','));
        Self {
            agent: metadata.get(AGENT_KEY).cloned(),
            model_at: servers.map(|server| server.trim().to_owned()).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
