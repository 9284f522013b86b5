//! The one table of packet filter rules that a daemon has on its host, while a sandbox has a link.
//! The rules look links up in sets, so a sandbox only adds and removes elements.
//!
//! `upkeep` is the only caller.

use super::host_routes::list_sandbox_links;
use super::links::Links;
use super::rules::{ALL_LINKS, HostFacts, PRIVATE_LINKS, build_host_rules};
use super::table_requests::TableRequests;
use super::tools::run_with_input;
use crate::config::Network;
use crate::error::{Context, Result, blocking};
use crate::link_range::LINK_PREFIX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::sync::Arc;

const SETS: [&str; 2] = [ALL_LINKS, PRIVATE_LINKS];

pub(super) struct HostTable {
    name: String,
    links: BTreeMap<String, Network>,
    /// The links that may still have a table of their own, from release 0.5 or an earlier one.
    adopted: Vec<String>,
    /// The text of the rules, if this daemon has set them.
    rules: Option<String>,
    requests: Arc<Mutex<TableRequests>>,
}

impl HostTable {
    /// Takes over the table of an earlier daemon, with the links that its records name.
    ///
    /// A link whose record is lost or damaged stays in the table as long as the link exists.
    pub(super) async fn adopt(run_dir: &Path, recorded: BTreeMap<String, Network>) -> Self {
        let hash = blake3::hash(run_dir.as_os_str().as_encoded_bytes()).to_hex();
        let mut this = Self {
            name: format!("tidepool_host_{}", &hash[..12]),
            adopted: recorded.keys().cloned().collect(),
            links: recorded,
            rules: None,
            requests: Arc::default(),
        };
        // A machine without nftables can run sandboxes that have no network.
        if let Err(error) = this.adopt_elements().await {
            tracing::debug!(%error, "cannot read the table of an earlier daemon");
        }
        this
    }

    pub(super) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    /// Applies the rules to a link. Returns whether the whole table had to be written for that.
    pub(super) async fn add(
        &mut self,
        link: &str,
        network: Network,
        facts: &HostFacts,
    ) -> Result<bool> {
        self.links.insert(link.to_owned(), network);
        let link = link.to_owned();
        let add = move |to: &mut TableRequests, table: &str| {
            to.add_link(table, list_sets(network), &link)
        };
        // The firewall may be reloaded between the two requests.
        if self.has_rules(facts).await? && self.request(add).await.is_ok() {
            return Ok(false);
        }
        self.write(facts).await.map(|()| true)
    }

    /// Forgets a link that has been removed. The table goes with the last link.
    pub(super) async fn remove(&mut self, link: &str) -> Result<()> {
        let network = self.links.remove(link);
        let (link, is_last) = (link.to_owned(), self.is_empty());
        self.request(move |to, table| {
            to.remove_table(&name_former_table(&link))?;
            match network {
                _ if is_last => to.remove_table(table),
                Some(network) => to.remove_link(table, list_sets(network), &link),
                None => Ok(()),
            }
        })
        .await
    }

    /// Writes the table again if its rules or its elements are missing or outdated.
    pub(super) async fn repair(&mut self, facts: &HostFacts) -> Result<()> {
        self.forget_absent_links().await?;
        if self.is_empty() {
            return Ok(());
        }
        let wanted = SETS.map(|set| self.list_elements(set));
        if !self.has_rules(facts).await? || self.read_sets().await? != wanted {
            self.write(facts).await?;
        }
        // Only now, so that no link is ever without rules.
        let former = Vec::from_iter(self.adopted.iter().map(|link| name_former_table(link)));
        self.request(move |to, _| former.iter().try_for_each(|table| to.remove_table(table)))
            .await?;
        self.adopted.clear();
        Ok(())
    }

    async fn adopt_elements(&mut self) -> Result<()> {
        let [all, private] = self.read_sets().await?;
        for link in all {
            let network = if private.contains(&link) {
                Network::PrivateNat
            } else {
                Network::Nat
            };
            self.links.entry(link).or_insert(network);
        }
        self.forget_absent_links().await
    }

    /// Forgets the links that have ended without [`Self::remove`], as in a reboot.
    async fn forget_absent_links(&mut self) -> Result<()> {
        let known = Vec::from_iter(self.links.keys().cloned());
        for link in blocking(move || select_absent(known)).await? {
            self.remove(&link).await?;
        }
        Ok(())
    }

    async fn has_rules(&self, facts: &HostFacts) -> Result<bool> {
        Ok(self.rules == Some(build_host_rules(&self.name, facts))
            && self.request(TableRequests::count_rules).await? == facts.count_host_rules())
    }

    async fn read_sets(&self) -> Result<[BTreeSet<String>; 2]> {
        self.request(|to, table| {
            let [all, private] = SETS.map(|set| to.list_links(table, set));
            Ok([all?, private?])
        })
        .await
    }

    fn list_elements(&self, set: &str) -> BTreeSet<String> {
        let links = self.links.iter();
        let links = links.filter(|(_, network)| list_sets(**network).contains(&set));
        links.map(|(link, _)| link.clone()).collect()
    }

    /// Replaces the table in one step.
    async fn write(&mut self, facts: &HostFacts) -> Result<()> {
        self.rules = None;
        let rules = build_host_rules(&self.name, facts);
        let mut input = rules.clone();
        for set in SETS {
            for link in self.list_elements(set) {
                let _ = writeln!(
                    input,
                    r#"add element ip {} {set} {{ "{link}" }}"#,
                    self.name
                );
            }
        }
        run_with_input("setting the host's rules", "nft", &["-f", "-"], &input).await?;
        self.rules = Some(rules);
        Ok(())
    }

    /// Calls `send` with the name of the table, on a thread that may block.
    async fn request<T: Send + 'static>(
        &self,
        send: impl FnOnce(&mut TableRequests, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (requests, name) = (self.requests.clone(), self.name.clone());
        blocking(move || {
            let response = send(&mut requests.lock(), &name);
            response.context(|| format!("cannot read or change the nftables table {name}"))
        })
        .await
    }
}

fn list_sets(network: Network) -> &'static [&'static str] {
    match network {
        Network::PrivateNat => &SETS,
        Network::Nat | Network::None => &[ALL_LINKS],
    }
}

fn name_former_table(link: &str) -> String {
    format!("tidepool_{}", link.trim_start_matches(LINK_PREFIX))
}

fn select_absent(links: Vec<String>) -> Result<Vec<String>> {
    let cannot_ask = || "cannot look for a link of the host".to_owned();
    let listed = list_sandbox_links()?;
    let mut host = Links::open().context(cannot_ask)?;
    let mut absent = Vec::new();
    for link in links {
        // The list may omit a link while another one is removed.
        if !listed.contains(&link) && !host.contains(&link).context(cannot_ask)? {
            absent.push(link);
        }
    }
    Ok(absent)
}
