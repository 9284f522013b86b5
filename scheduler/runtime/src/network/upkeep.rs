//! The routes of all sandboxes of a host. A task keeps them working while others reload the
//! firewall, or change the host's addresses and name servers.
//!
//! `Resources` connects a sandbox before its processes start, and disconnects it in `destroy`.

use super::changes::Changes;
use super::firewall::nftables::Ruleset;
use super::firewall::{NetworkProblem, find_problems, iptables};
use super::host_routes::{HostRoutes, list_sandbox_links};
use super::nat::{CLAIMS_DIR, Route};
use super::resolver::Resolver;
use super::router::Router;
use super::rules::{HostFacts, build_filter_rules, build_router_rules, list_closed};
use super::{forwarding, resolv_conf};
use crate::config::{Network, RuntimeConfig, SandboxName};
use crate::error::{Result, SandboxError};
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
/// Legacy iptables, sysctls and `resolv.conf` change without a notice.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Empty once its sandbox is disconnected, so that a repair under way brings nothing back.
type SharedRoute = Arc<AsyncMutex<Option<ServedRoute>>>;

pub(crate) struct Networks {
    range: LinkRange,
    private_ranges: Vec<Ipv4Net>,
    routes: Mutex<BTreeMap<SandboxName, SharedRoute>>,
    /// Held during a change of the settings that all routes share.
    changing_host: AsyncMutex<()>,
    problems: Mutex<Vec<NetworkProblem>>,
}

struct ServedRoute {
    route: Route,
    /// The facts behind the rules, if this daemon has set them.
    facts: Option<HostFacts>,
    resolver: Option<Resolver>,
    is_filtered: bool,
    router: Option<Arc<Router>>,
}

impl ServedRoute {
    fn new(record: &Record) -> Self {
        Self {
            route: Route::new(record),
            facts: None,
            resolver: None,
            is_filtered: record.filtered,
            router: None,
        }
    }

    /// Supplies the rules and the resolver, where they are missing or outdated.
    async fn complete(&mut self, facts: &HostFacts, ruleset: &Ruleset) -> Result<()> {
        if self.is_filtered && self.router.is_none() {
            self.router = Some(Router::open(self.route.router_path.clone()).await?.into());
        }
        if self.facts.as_ref() != Some(facts) {
            let rules = match &self.router {
                Some(router) => {
                    let closed = list_closed(self.route.network, facts);
                    router.set_closed(closed.clone());
                    build_filter_rules(&closed)
                }
                None => build_router_rules(self.route.network, facts),
            };
            self.route.set_router_rules(&rules).await?;
            self.route.set_host_rules(facts).await?;
            self.facts = Some(facts.clone());
        } else if ruleset.count_rules(&self.route.table) != facts.count_host_rules() {
            self.route.set_host_rules(facts).await?;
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
        let this = Arc::new(Self {
            range: config.link_range,
            private_ranges: config.private_ranges.clone(),
            routes: Mutex::default(),
            changing_host: AsyncMutex::default(),
            problems: Mutex::default(),
        });
        for record in records
            .names()?
            .iter()
            .filter_map(|name| records.get(name).ok())
        {
            if record.network != Network::None {
                this.insert(&record, ServedRoute::new(&record));
            }
        }
        this.repair_and_report().await;
        tasks::spawn(keep_repairing(Arc::downgrade(&this)));
        Ok(this)
    }

    /// Connects the network namespace of a sandbox to the outside.
    pub(crate) async fn connect(&self, record: &Record) -> Result<()> {
        let (host, mut served) = (HostRoutes::read().await?, ServedRoute::new(record));
        served.route.create(self.range, &host).await?;
        served
            .complete(&self.gather_facts(&host), &Ruleset::default())
            .await?;
        self.open_host().await?;
        self.insert(record, served);
        Ok(())
    }

    /// Removes the route of a sandbox, complete or not. The last one restores the host's settings.
    pub(crate) async fn disconnect(&self, record: &Record) -> Result<()> {
        let served = self.routes.lock().remove(&record.name);
        if let Some(served) = served {
            *served.lock().await = None;
        }
        Route::new(record).remove().await?;
        let _changing = self.changing_host.lock().await;
        if list_sandbox_links()?.is_empty() {
            for filter in iptables::read_filters().await {
                if let Err(e) = filter.remove_own_rules().await {
                    tracing::warn!(error = %e, "cannot remove Tidepool's rules from iptables");
                }
            }
        }
        forwarding::disable_if_unused(Path::new(CLAIMS_DIR))
    }

    pub(crate) async fn find_router(&self, name: &SandboxName) -> Option<Arc<Router>> {
        let served = self.routes.lock().get(name).cloned()?;
        served.lock().await.as_ref()?.router.clone()
    }

    pub(crate) fn list_problems(&self) -> Vec<NetworkProblem> {
        self.problems.lock().clone()
    }

    fn insert(&self, record: &Record, served: ServedRoute) {
        let shared = Arc::new(AsyncMutex::new(Some(served)));
        self.routes.lock().insert(record.name.clone(), shared);
    }

    fn gather_facts(&self, host: &HostRoutes) -> HostFacts {
        let name_servers = resolv_conf::list_remote_servers();
        HostFacts::new(&host.own, self.range, name_servers, &self.private_ranges)
    }

    /// Makes the host forward for sandboxes. Returns its iptables as they were before.
    async fn open_host(&self) -> Result<Vec<iptables::Filter>> {
        let _changing = self.changing_host.lock().await;
        let filters = iptables::read_filters().await;
        // The last sandbox may have gone during a repair.
        if !list_sandbox_links()?.is_empty() {
            forwarding::enable(Path::new(CLAIMS_DIR))?;
            for filter in &filters {
                filter.add_own_rules().await?;
            }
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
        let host = HostRoutes::read().await?;
        // Rules of others that `nft` cannot list must not stop the repair of ours.
        let (ruleset, mut failure) = match Ruleset::read().await {
            Ok(ruleset) => (ruleset, None),
            Err(e) => (Ruleset::default(), Some(e)),
        };
        let (facts, links) = (self.gather_facts(&host), list_sandbox_links()?);
        for shared in routes {
            // After a reboot, a record has no link.
            if let Some(served) = shared.lock().await.as_mut()
                && links.contains(&served.route.link)
                && let Err(e) = served.complete(&facts, &ruleset).await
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

fn describe_failure(error: &SandboxError) -> NetworkProblem {
    NetworkProblem {
        cause: format!("the network of sandboxes cannot be kept up: {error}"),
        remedy: "repair the cause; the daemon tries again by itself".into(),
    }
}

async fn keep_repairing(networks: Weak<Networks>) {
    let (changes, mut due) = (Changes::subscribe(), Instant::now());
    loop {
        tokio::time::sleep(TICK).await;
        let Some(networks) = networks.upgrade() else {
            return;
        };
        if networks.routes.lock().is_empty() {
            networks.problems.lock().clear();
        } else if changes.take() || Instant::now() >= due {
            let began = Instant::now();
            networks.repair_and_report().await;
            drop(networks);
            due = Instant::now() + LONGEST_PAUSE;
            // A large firewall that changes all the time must not occupy a CPU.
            tokio::time::sleep((began.elapsed() * 4).min(LONGEST_PAUSE)).await;
        }
    }
}
