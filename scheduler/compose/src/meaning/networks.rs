//! The networks of a project, and the names by which its services reach each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use super::keys;
use super::section::Section;
use crate::error::Result;
use crate::project::Service;
use crate::value::Value;

/// The longest label of a name in the DNS.
const MAX_LABEL_BYTES: usize = 63;
const MAX_NETWORKS: usize = 32;
/// Stands for `host-gateway`. It is reserved, and the rules of every sandbox refuse it at once.
const NOWHERE: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 1);

pub(super) struct Networks<'a> {
    unread: BTreeMap<String, Section<'a>>,
    /// The network of the group for each key that has been read. Two keys may have one `name`.
    by_key: BTreeMap<String, String>,
    by_name: BTreeMap<String, String>,
    /// Whether each network of the group is internal.
    joined: BTreeMap<String, bool>,
}

impl<'a> Networks<'a> {
    pub(super) fn new(root: &mut Section<'a>) -> Result<Self> {
        Ok(Self {
            unread: root.take_named("networks")?.into_iter().collect(),
            by_key: BTreeMap::new(),
            by_name: BTreeMap::new(),
            joined: BTreeMap::new(),
        })
    }

    pub(super) fn into_joined(self) -> BTreeMap<String, bool> {
        self.joined
    }

    /// Returns the network of the group for a key, if that key is defined.
    fn join_network(&mut self, key: &str) -> Result<Option<String>> {
        if let Some(mut keys) = self.unread.remove(key) {
            let network = match keys.take_text("name")? {
                Some(name) => self.by_name.entry(name).or_insert(key.into()).clone(),
                None => key.into(),
            };
            let is_internal = keys.take_switch("internal")?;
            self.joined.entry(network.clone()).or_insert(is_internal);
            self.by_key.insert(key.into(), network);
            keys.allow_only("driver", &["bridge"])?;
            keys.finish(&keys::NETWORK)?;
        } else if key == "default" && !self.by_key.contains_key(key) {
            self.joined.insert(key.into(), false);
            self.by_key.insert(key.into(), key.into());
        }
        Ok(self.by_key.get(key).cloned())
    }

    pub(super) fn connect_service(
        &mut self,
        service: &mut Service,
        keys: &mut Section<'_>,
        project_name: &str,
    ) -> Result<()> {
        service.extra_hosts = read_extra_hosts(keys)?;
        let container = keys.take_text("container_name")?;
        let container = container.unwrap_or_else(|| format!("{project_name}-{}-1", service.name));
        let mut wanted = BTreeMap::new();
        for (key, mut settings) in keys.take_named("networks")? {
            wanted.insert(key, settings.take_texts("aliases")?);
            settings.finish(&keys::SERVICE_NETWORK)?;
        }
        if let Some(mode) = keys.take_text("network_mode")? {
            if !wanted.is_empty() {
                return keys.fail("network_mode", "networks excludes this key");
            }
            self.apply_mode(service, keys, &mode);
            return Ok(());
        }
        if wanted.len() > MAX_NETWORKS {
            return keys.fail(
                "networks",
                &format!("a service joins at most {MAX_NETWORKS}"),
            );
        }
        if wanted.is_empty() {
            wanted.insert("default".into(), Vec::new());
        }
        // Docker also resolves the name of a container, and its host name.
        let implied = [Some(container), service.hostname.clone()]
            .into_iter()
            .flatten();
        let implied = Vec::from_iter(implied.filter(|name| is_label(name)));
        for (key, aliases) in wanted {
            let Some(network) = self.join_network(&key)? else {
                return keys.fail("networks", &format!("the network {key} is not defined"));
            };
            let names = aliases.into_iter().chain(implied.iter().cloned());
            let known = service.networks.entry(network).or_default();
            known.extend(names.filter(|name| *name != service.name));
        }
        Ok(())
    }

    fn apply_mode(&mut self, service: &mut Service, keys: &Section<'_>, mode: &str) {
        match (mode, mode.strip_prefix("service:")) {
            (_, Some(other)) => service.network_of = Some(other.into()),
            ("none", _) => {}
            // Docker's default bridge leads outside, and has no names.
            ("bridge" | "default", _) => {
                let network = format!("tidepool.bridge.{}", self.joined.len());
                self.joined.insert(network.clone(), false);
                service.networks.insert(network, BTreeSet::new());
            }
            _ => keys.refuse(&format!("network_mode: {mode}")),
        }
    }
}

fn is_label(name: &str) -> bool {
    name.len() <= MAX_LABEL_BYTES && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

fn read_extra_hosts(keys: &mut Section<'_>) -> Result<BTreeMap<String, String>> {
    let mut hosts = BTreeMap::new();
    for (name, listed) in keys
        .take("extra_hosts", Value::into_map)?
        .unwrap_or_default()
    {
        let mut addresses = Vec::<IpAddr>::new();
        for text in listed.into_texts()? {
            match text.trim_matches(['[', ']']).parse() {
                Ok(address) => addresses.push(address),
                Err(_) if text == "host-gateway" => {
                    let why = "which leads nowhere: no sandbox reaches its host";
                    keys.warn(
                        "extra_hosts",
                        &format!("gives {name:.80} the address {NOWHERE}, {why}"),
                    );
                    addresses.push(NOWHERE.into());
                }
                Err(_) => return keys.fail("extra_hosts", &format!("{text} is no IP address")),
            }
        }
        let Some(first) = addresses.iter().min_by_key(|address| address.is_ipv6()) else {
            continue;
        };
        if addresses.iter().any(|address| address != first) {
            keys.warn(
                "extra_hosts",
                &format!("gives {name:.80} only the address {first}"),
            );
        }
        hosts.insert(name, first.to_string());
    }
    Ok(hosts)
}

/// Lets a service name the owner of its network stack, in place of another guest of that stack.
pub(super) fn resolve_owner(services: &mut [Service], index: usize) {
    let named = services[index].network_of.as_ref();
    let other = services.iter().find(|other| Some(&other.name) == named);
    if let Some(owner) = other.and_then(|other| other.network_of.clone()) {
        services[index].network_of = Some(owner);
    }
}

/// Makes the ALIAS of each link `SERVICE:ALIAS` a name of that service on the common networks.
pub(super) fn add_links(services: &mut [Service], index: usize, links: &[String]) {
    let own = BTreeSet::from_iter(services[index].networks.keys().cloned());
    for (name, alias) in links.iter().filter_map(|link| link.split_once(':')) {
        let linked = services.iter_mut().filter(|service| service.name == name);
        for (network, aliases) in linked.flat_map(|service| &mut service.networks) {
            if own.contains(network) && alias != name {
                aliases.insert(alias.into());
            }
        }
    }
}
