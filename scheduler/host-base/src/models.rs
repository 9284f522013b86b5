//! The model services of this host, from the daemon's options. `agent/` gives them to the proxy of
//! each sandbox, and `operations/create.rs` tells a new sandbox about them.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use tidepool_model_proxy::{KeySource, PLACEHOLDER_KEY, Services, Upstream};
use tidepool_outbound::Outbound;
use tidepool_proto::addresses::Reach;
use tidepool_proto::teams::find_team;
use tidepool_scheduler_core::agents::list_service_variables;

use crate::config::ModelOptions;
use crate::error::{HostError, Result};

/// The URLs and keys of model services, and the connections to them.
pub struct ModelAccess {
    services: Services,
    outbound: Outbound,
    /// Made on first use, since it reads all root certificates of the machine.
    upstream: OnceLock<Upstream>,
    /// The clients for the URLs of teams, and of other callers.
    for_teams: OnceLock<Upstream>,
    for_users: OnceLock<Upstream>,
}

impl ModelAccess {
    /// Checks the options, and reads the files and variables that they name.
    pub fn new(options: &ModelOptions, outbound: &Outbound) -> Result<Self> {
        let mut services = Services::public();
        for setting in &options.model_url {
            let (name, url) = split_setting("--model-url", setting)?;
            let set = services.set(name, url);
            set.map_err(|e| HostError::invalid(format!("--model-url: {e}")))?;
        }
        for setting in &options.model_key {
            let (name, source) = split_setting("--model-key", setting)?;
            let set = KeySource::open(source).and_then(|key| services.set_key(name, key));
            set.map_err(|e| HostError::invalid(format!("--model-key of {name}: {e}")))?;
        }
        let outbound = outbound.with_roots(&options.model_ca);
        let outbound = outbound.map_err(|e| HostError::invalid(format!("--model-ca: {e}")))?;
        Ok(Self {
            services,
            outbound,
            upstream: OnceLock::new(),
            for_teams: OnceLock::new(),
            for_users: OnceLock::new(),
        })
    }

    pub(crate) fn upstream(&self) -> &Upstream {
        self.upstream.get_or_init(|| Upstream::new(&self.outbound))
    }

    /// Returns a client for each URL of the sandbox with this full name.
    pub(crate) fn list_own_upstreams(
        &self,
        sandbox: &str,
        urls: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Upstream> {
        // A team names URLs only with the grant for private networks.
        let (upstream, reach) = match find_team(sandbox) {
            Some(_) => (&self.for_teams, Reach::Private),
            None => (&self.for_users, Reach::Host),
        };
        let build = || Upstream::with_guard(&self.outbound, Some(self.outbound.build_guard(reach)));
        let pair = |service: &String| (service.clone(), upstream.get_or_init(build).clone());
        urls.keys().map(pair).collect()
    }

    /// Lists the services of this host, replaced or extended by those of a sandbox.
    pub fn list_services(&self, urls: &BTreeMap<String, String>) -> Result<Services> {
        let mut services = self.services.clone();
        for (name, url) in urls {
            let set = services.set(name, url);
            set.map_err(|e| HostError::invalid(e.to_string()))?;
        }
        Ok(services)
    }
}

/// The error leaves the setting out, since it may be a key.
fn split_setting<'a>(option: &str, setting: &'a str) -> Result<(&'a str, &'a str)> {
    let is_name = |name: &str| !name.is_empty() && !name.contains(['/', '?', ':']);
    let parts = setting.split_once('=').filter(|(name, _)| is_name(name));
    parts.ok_or_else(|| {
        HostError::invalid(format!(
            "each value of {option} begins with the name of a service and =, such as openai="
        ))
    })
}

/// Lists the variables of a new sandbox that lead to its services and hold their placeholder keys.
pub fn list_variables(services: &Services) -> Vec<String> {
    let list = |name| {
        let key = services.has_key(name).then_some(PLACEHOLDER_KEY);
        list_service_variables(name, key)
    };
    services.names().flat_map(list).collect()
}
