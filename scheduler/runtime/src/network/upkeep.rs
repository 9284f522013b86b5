//! The routes of all sandboxes of a host. A task keeps them working while others reload the
//! firewall, or change the host's addresses and name servers.
//!
//! `Resources` connects a sandbox before its processes start, and disconnects it in `destroy`.

use super::changes::Changes;
use super::firewall::nftables::Ruleset;
use super::firewall::{NetworkProblem, find_problems, iptables};
use super::host_routes::{HostRoutes, list_sandbox_links};
use super::host_table::HostTable;
use super::nat::{CLAIMS_DIR, Route};
use super::resolver::{Filter, Resolver};
use super::router::Router;
use super::rules::RESET_OLD_CONNECTIONS;
use super::rules::{HostFacts, build_filter_rules, build_router_rules, list_closed};
use super::{forwarding, resolv_conf};
use crate::config::{Network, RuntimeConfig, SandboxName};
use crate::error::{Result, SandboxError, blocking};
use crate::link_range::LinkRange;
use crate::resources::record::{Record, Records};
use ipnet::Ipv4Net;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tidepool_basics::tasks;
use tokio::sync::Mutex as AsyncMutex;

/// How often the task looks for the kernel's notices of changes.
const TICK: Duration = Duration::from_secs(1);
/// Legacy iptables, sysctls and `resolv.conf` change without a notice, and elements of sets without
/// one that counts.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Empty once its sandbox is disconnected, so that a repair under way brings nothing back.
type SharedRoute = Arc<AsyncMutex<Option<ServedRoute>>>;

pub(crate) struct Networks {
    range: LinkRange,
    private_ranges: Vec<Ipv4Net>,
    routes: Mutex<BTreeMap<SandboxName, SharedRoute>>,
    changes: Arc<Mutex<Changes>>,
    /// Also held during a change of the other settings that all routes share.
    table: AsyncMutex<HostTable>,
    problems: Mutex<Vec<NetworkProblem>>,
}

struct ServedRoute {
    route: Route,
    /// The facts behind the router's rules, if this daemon has set them.
    facts: Option<HostFacts>,
    resolver: Option<Resolver>,
    is_filtered: bool,
    router: Filter,
}

impl ServedRoute {
    fn new(record: &Record) -> Self {
        Self {
            route: Route::new(record),
            facts: None,
            resolver: None,
            is_filtered: record.filtered,
            router: Filter::default(),
        }
    }

    /// Supplies the router's rules and the resolver, where they are missing or outdated.
    async fn complete(&mut self, facts: &HostFacts) -> Result<()> {
        if self.is_filtered && self.router.get().is_none() {
            let router = Router::open(self.route.router_path.clone(), self.route.network).await?;
            let _ = self.router.set(router.into());
            self.facts = None;
        }
        if self.facts.as_ref() != Some(facts) {
            let rules = match self.router.get() {
                Some(router) => {
                    let closed = list_closed(self.route.network, facts);
                    router.set_closed(closed.clone(), facts.addresses.clone());
                    build_filter_rules(&closed)
                }
                None => build_router_rules(self.route.network, facts),
            };
            self.route.set_router_rules(&rules).await?;
            self.facts = Some(facts.clone());
        }
        if self.resolver.is_none() {
            self.resolver =
                Some(Resolver::start(self.route.router_path.clone(), self.router.clone()).await?);
        }
        Ok(())
    }
}

impl Networks {
    /// Adopts the routes of an earlier daemon, and starts the task. It ends with the result.
    pub(crate) async fn start(config: &RuntimeConfig, records: &Records) -> Result<Arc<Self>> {
        let names = records.names()?;
        let readable = names.iter().filter_map(|name| records.get(name).ok());
        let connected = Vec::from_iter(readable.filter(|record| record.network != Network::None));
        let routes = connected.iter().map(Route::new);
        let links = routes.map(|route| (route.link, route.network)).collect();
        let this = Arc::new(Self {
            range: config.link_range,
            private_ranges: config.private_ranges.clone(),
            routes: Mutex::default(),
            changes: Arc::new(Changes::subscribe(config.link_range)?.into()),
            table: HostTable::adopt(&config.run_dir, links).await.into(),
            problems: Mutex::default(),
        });
        for record in &connected {
            this.insert(record, ServedRoute::new(record));
        }
        this.repair_and_report().await;
        tasks::spawn(keep_repairing(Arc::downgrade(&this)));
        Ok(this)
    }

    /// Connects the network namespace of a sandbox to the outside.
    pub(crate) async fn connect(&self, record: &Record) -> Result<()> {
        let host = self.read_routes(LONGEST_PAUSE).await?;
        let facts = self.gather_facts(&host);
        let mut served = ServedRoute::new(record);
        served.route.create(self.range, &host).await?;
        served.complete(&facts).await?;
        let route = &served.route;
        let mut table = self.table.lock().await;
        if table.add(&route.link, route.network, &facts).await? {
            // This is the first sandbox, or the firewall has been reloaded.
            open_iptables(&iptables::read_filters().await).await?;
        }
        forwarding::enable(Path::new(CLAIMS_DIR))?;
        self.insert(record, served);
        Ok(())
    }

    /// Removes the route of a sandbox, complete or not. The last one restores the host's settings.
    pub(crate) async fn disconnect(&self, record: &Record) -> Result<()> {
        let served = self.routes.lock().remove(&record.name);
        if let Some(served) = served {
            *served.lock().await = None;
        }
        let route = Route::new(record);
        route.remove().await?;
        let mut table = self.table.lock().await;
        table.remove(&route.link).await?;
        route.release_addresses(self.range);
        if !table.is_empty() {
            return Ok(());
        }
        if list_sandbox_links()?.is_empty() {
            for filter in iptables::read_filters().await {
                if let Err(e) = filter.remove_own_rules().await {
                    tracing::warn!(error = %e, "cannot remove Tidepool's rules from iptables");
                }
            }
        }
        forwarding::disable_if_unused(Path::new(CLAIMS_DIR))
    }

    /// Returns the router of a sandbox, whose traffic is filtered from now on. Returns `None` for a
    /// sandbox without a network.
    pub(crate) async fn filter_traffic(&self, name: &SandboxName) -> Result<Option<Arc<Router>>> {
        let Some(shared) = self.routes.lock().get(name).cloned() else {
            return Ok(None);
        };
        let mut served = shared.lock().await;
        let Some(served) = served.as_mut() else {
            return Ok(None);
        };
        if served.router.get().is_none() || served.facts.is_none() {
            served.is_filtered = true;
            let host = self.read_routes(LONGEST_PAUSE).await?;
            served.complete(&self.gather_facts(&host)).await?;
            // The kernel may lack the module for this rule.
            if let Err(error) = served.route.set_router_rules(RESET_OLD_CONNECTIONS).await {
                tracing::debug!(%error, "cannot reset the connections of a sandbox");
            }
        }
        Ok(served.router.get().cloned())
    }

    pub(crate) fn list_problems(&self) -> Vec<NetworkProblem> {
        self.problems.lock().clone()
    }

    fn insert(&self, record: &Record, served: ServedRoute) {
        let shared = Arc::new(AsyncMutex::new(Some(served)));
        self.routes.lock().insert(record.name.clone(), shared);
    }

    async fn read_routes(&self, max_age: Duration) -> Result<Arc<HostRoutes>> {
        let changes = self.changes.clone();
        blocking(move || changes.lock().read_routes(max_age)).await
    }

    /// Leaves the notices for the next call if the routes are being read.
    fn take_changes(&self) -> bool {
        (self.changes.try_lock()).is_some_and(|mut changes| changes.take())
    }

    fn gather_facts(&self, host: &HostRoutes) -> HostFacts {
        let name_servers = resolv_conf::list_remote_servers();
        HostFacts::new(&host.own, self.range, name_servers, &self.private_ranges)
    }

    /// Makes the host forward for sandboxes. Returns its iptables as they were before.
    async fn open_host(&self) -> Result<Vec<iptables::Filter>> {
        let table = self.table.lock().await;
        let filters = iptables::read_filters().await;
        // The last sandbox may have gone during a repair.
        if !table.is_empty() {
            forwarding::enable(Path::new(CLAIMS_DIR))?;
            open_iptables(&filters).await?;
        }
        Ok(filters)
    }

    async fn repair_and_report(&self) {
        let found = self
            .repair()
            .await
            .unwrap_or_else(|e| vec![describe_failure(&e)]);
        let earlier = std::mem::replace(&mut *self.problems.lock(), found.clone());
        for NetworkProblem { cause, remedy } in found.iter().filter(|p| !earlier.contains(p)) {
            tracing::warn!(cause, remedy, "the network of sandboxes has a problem");
        }
    }

    /// Repairs all routes. Returns the problems that remain.
    async fn repair(&self) -> Result<Vec<NetworkProblem>> {
        let routes = Vec::from_iter(self.routes.lock().values().cloned());
        if routes.is_empty() {
            return Ok(Vec::new());
        }
        let host = self.read_routes(Duration::ZERO).await?;
        let facts = self.gather_facts(&host);
        let mut failure = self.table.lock().await.repair(&facts).await.err();
        // Rules of others that `nft` cannot list must not stop the repair of ours.
        let ruleset = Ruleset::read().await.unwrap_or_else(|e| {
            failure.get_or_insert(e);
            Ruleset::default()
        });
        let links = list_sandbox_links()?;
        for shared in routes {
            // After a reboot, a record has no link.
            if let Some(served) = shared.lock().await.as_mut()
                && links.contains(&served.route.link)
                && let Err(e) = served.complete(&facts).await
            {
                failure = Some(e);
            }
        }
        let filters = self.open_host().await?;
        let mut problems = find_problems(&ruleset, &filters, &host, self.range);
        problems.extend(failure.as_ref().map(describe_failure));
        Ok(problems)
    }
}

async fn open_iptables(filters: &[iptables::Filter]) -> Result<()> {
    for filter in filters {
        filter.add_own_rules().await?;
    }
    Ok(())
}

fn describe_failure(error: &SandboxError) -> NetworkProblem {
    NetworkProblem {
        cause: format!("the network of sandboxes cannot be kept up: {error}"),
        remedy: "repair the cause; the daemon tries again by itself".into(),
    }
}

async fn keep_repairing(networks: Weak<Networks>) {
    let mut due = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        let Some(networks) = networks.upgrade() else {
            return;
        };
        if networks.routes.lock().is_empty() {
            networks.problems.lock().clear();
        } else if networks.take_changes() || Instant::now() >= due {
            let began = Instant::now();
            networks.repair_and_report().await;
            drop(networks);
            due = Instant::now() + LONGEST_PAUSE;
            // A large firewall that changes all the time must not occupy a CPU.
            tokio::time::sleep((began.elapsed() * 4).min(LONGEST_PAUSE)).await;
        }
    }
}
