//! An operator's choices for all pulls of a host.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use tidepool_outbound::Outbound;
use tidepool_proto::addresses::Reach;

use crate::reference::parse_default;

#[derive(Debug, Clone, Default)]
pub struct RegistrySettings {
    /// The registries that may be contacted, as `HOST[:PORT]`. If it is empty, all may.
    pub allowed: Vec<String>,
    /// They are asked first, in this order, also for registries that are not allowed.
    pub mirrors: Vec<Mirror>,
    /// Registries that may speak plain HTTP. Those on loopback always may.
    pub insecure: Vec<String>,
    pub outbound: Outbound,
    /// PEM files with further root certificates.
    pub root_certificates: Vec<PathBuf>,
    /// Docker's `config.json`, with the host's own accounts.
    pub logins: Option<PathBuf>,
    /// The reach of the caller. It does not limit mirrors and the `allowed` registries.
    pub reach: Option<Reach>,
}

impl RegistrySettings {
    pub(crate) fn allows(&self, registry: &str) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|allowed| allowed == registry)
    }

    pub(crate) fn choose_reach(&self, server: &str) -> Option<Reach> {
        let mut named = self
            .allowed
            .iter()
            .chain(self.mirrors.iter().map(|mirror| &mirror.host));
        self.reach.filter(|_| !named.any(|named| named == server))
    }

    pub(crate) fn allows_plain_http(&self, registry: &str) -> bool {
        let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
        host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
            || self.insecure.iter().any(|insecure| insecure == registry)
    }
}

/// A server with the images of a registry: `[REGISTRY=]http[s]://HOST[:PORT][/PREFIX]`.
#[derive(Debug, Clone)]
pub struct Mirror {
    /// `None` for the default registry.
    registry: Option<String>,
    pub(crate) is_plain: bool,
    pub(crate) host: String,
    /// Empty, or the start of its repositories' names with a `/`.
    pub(crate) prefix: String,
}

impl Mirror {
    pub(crate) fn serves(&self, registry: &str) -> bool {
        match &self.registry {
            Some(own) => own == registry,
            None => parse_default().registry() == registry,
        }
    }
}

impl FromStr for Mirror {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (registry, url) = match text.split_once('=') {
            Some((registry, url)) => (Some(registry.to_owned()), url),
            None => (None, text),
        };
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._:/[]".contains(c);
        if !matches!(scheme, "http" | "https") || host.is_empty() || !rest.chars().all(is_valid) {
            return Err("write it as [REGISTRY=]https://HOST[:PORT][/PREFIX]".into());
        }
        let names = path.split('/').filter(|name| !name.is_empty());
        Ok(Self {
            registry,
            is_plain: scheme == "http",
            host: host.to_owned(),
            prefix: names.map(|name| format!("{name}/")).collect(),
        })
    }
}
