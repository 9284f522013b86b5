//! The one list of conditions, for the status, `/v1/health`, `/readyz` and the metrics. It joins
//! this host's own with those that the store's leader has. See `docs/design/79-conditions.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tidepool_basics::tasks;
use tidepool_proto::HostId;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::health::{
    Condition, ConditionKind, FleetCapacity, FleetHealth, Health, HealthState, HostReport,
    condense_conditions,
};
use tidepool_proto::api::store::UpkeepStatus;
use tidepool_proto::features::describe_release;
use tidepool_proto::hosts::HostState;
use tidepool_store_client::Client;
use tidepool_store_client::operator::health::survey_store;
use tidepool_store_node::monitor::{
    NodeMonitor, add_conditions, add_counter, add_gauge, add_gauges,
};
use tokio::time::timeout;

use super::own_conditions::{OwnConditions, list_local_sandboxes};
use crate::clock::now_ms;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::operations::healing::Healer;

/// The time between two reports to the leader.
const INTERVAL: Duration = Duration::from_secs(5);
/// While no leader takes reports, a host asks at most this many nodes an interval.
const NODES_PER_INTERVAL: usize = 25;
/// Requests share a check of this age.
const FRESH: Duration = Duration::from_secs(1);
/// The limit of a question to the leader. It covers an election.
const TIME_LIMIT: Duration = Duration::from_secs(4);

/// The result of one check.
pub(super) struct Check {
    pub(super) conditions: Vec<Condition>,
    /// Only a check that asked all nodes itself has it.
    pub(super) upkeep: Option<UpkeepStatus>,
    hosts: BTreeMap<String, u64>,
    capacity: Option<FleetCapacity>,
    is_draining: bool,
    has_store: bool,
    has_surveyed: bool,
    ended: Instant,
    ended_ms: u64,
}

pub(crate) struct HealthMonitor {
    own: OwnConditions,
    /// It has an operator's rights if a store node runs here.
    client: Client,
    node: Option<NodeMonitor>,
    last: Mutex<Option<Arc<Check>>>,
    /// Held during a shared check.
    checking: tokio::sync::Mutex<()>,
    is_outdated: AtomicBool,
    healer: Healer,
}

/// Returns the id of a member. A host that is alone gets one that outlasts its restarts.
pub(super) fn choose_host_id(host: &Host) -> HostId {
    if let Some(membership) = &host.membership {
        return membership.id();
    }
    let (name, state) = (host.config.choose_host_name(), host.state.root().display());
    let hash = blake3::hash(format!("{name} {state}").as_bytes());
    HostId(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

impl HealthMonitor {
    /// Starts to report to the leader.
    pub(super) fn start(
        own: OwnConditions,
        operator: Option<Client>,
        node: Option<NodeMonitor>,
    ) -> Arc<Self> {
        let monitor = Arc::new(Self {
            client: operator.unwrap_or_else(|| own.host.store.client.clone()),
            own,
            node,
            last: Mutex::default(),
            checking: Default::default(),
            is_outdated: AtomicBool::new(false),
            healer: Healer::default(),
        });
        tasks::spawn(monitor.clone().keep_checking());
        monitor
    }

    async fn keep_checking(self: Arc<Self>) {
        loop {
            let further = match self.find_recent_check().await.has_surveyed {
                true => self.client.count_known_nodes() / NODES_PER_INTERVAL,
                false => 0,
            };
            tokio::time::sleep(INTERVAL * (1 + further as u32)).await;
        }
    }

    /// Makes the next request check anew, after a change of hosts.
    pub(crate) fn forget_check(&self) {
        self.is_outdated.store(true, Relaxed);
    }

    async fn find_recent_check(&self) -> Arc<Check> {
        let _checking = self.checking.lock().await;
        let is_outdated = self.is_outdated.swap(false, Relaxed);
        let last = self.last.lock().clone();
        if let Some(last) = last.filter(|last| !is_outdated && last.ended.elapsed() < FRESH) {
            return last;
        }
        let check = Arc::new(self.check(false).await);
        *self.last.lock() = Some(check.clone());
        check
    }

    /// Lists the conditions. With `is_thorough`, asks every store node instead of taking the
    /// leader's survey, which is some seconds old.
    pub(super) async fn check(&self, is_thorough: bool) -> Check {
        let host = &self.own.host;
        let name = host.config.choose_host_name();
        let report = HostReport {
            conditions: condense_conditions(self.own.list(&name)),
            release: describe_release(),
            private_ranges: Vec::from_iter(host.config.private_range.iter().map(|r| r.to_string())),
            refused_tickets: (host.room.refused_work.iter())
                .flat_map(|refused| refused.list_tickets(Instant::now()))
                .collect(),
            name,
        };
        let early_survey = async {
            match is_thorough {
                true => Some(survey_store(&self.client).await),
                false => None,
            }
        };
        let (fleet, mut survey) = tokio::join!(self.ask_leader(&report), early_survey);
        let has_store = fleet.is_some();
        let mut fleet = fleet.unwrap_or_default();
        if survey.is_none() && !has_store {
            survey = Some(survey_store(&self.client).await);
        }
        if let Some(survey) = &survey {
            fleet.store = survey.list_conditions(&host.store.domain, true);
        }
        self.healer.heal_sandboxes(host, &fleet.broken_heads);
        let damage = [
            ConditionKind::DamageFound,
            ConditionKind::DataDamaged,
            ConditionKind::CheckpointBroken,
            ConditionKind::HistoryBroken,
        ];
        let is_raised = |kind: &ConditionKind| fleet.store.iter().any(|c| c.kind == kind.name());
        let is_damaged = damage.iter().any(is_raised);
        host.disks.computed.note_store_damage(is_damaged);
        let unavailable = ConditionKind::StoreUnavailable;
        if !has_store && fleet.store.iter().all(|c| c.kind != unavailable.name()) {
            let message = format!(
                "host {} gets no answer from the store's leader",
                report.name
            );
            let remedy = "check the store's nodes, and the network to them";
            fleet
                .store
                .push(unavailable.raise(&report.name, message, remedy));
        }
        let mut all = Vec::new();
        // Hosts with one backup location, for example, report the same.
        for condition in (report.conditions.into_iter().chain(fleet.fleet)).chain(fleet.store) {
            if condition.count > 1 || !all.contains(&condition) {
                all.push(condition);
            }
        }
        Check {
            conditions: condense_conditions(all),
            has_surveyed: survey.is_some(),
            upkeep: survey.and_then(|survey| survey.upkeep),
            hosts: fleet.hosts,
            capacity: fleet.capacity.filter(|_| host.membership.is_some()),
            is_draining: fleet.is_draining,
            has_store,
            ended: Instant::now(),
            ended_ms: now_ms(),
        }
    }

    async fn ask_leader(&self, report: &HostReport) -> Option<FleetHealth> {
        let (host, id) = (&self.own.host, choose_host_id(&self.own.host));
        let exchange = self.client.exchange_health(&host.store.domain, id, report);
        let fleet = timeout(TIME_LIMIT, exchange).await.ok()?;
        if let Err(error) = &fleet {
            tracing::debug!(%error, "cannot exchange conditions with the store");
        }
        fleet.ok()
    }

    pub(crate) async fn read_health(&self) -> Health {
        let check = self.find_recent_check().await;
        Health {
            state: HealthState::of(&check.conditions),
            host: self.own.host.config.choose_host_name(),
            checked_ms: check.ended_ms,
            conditions: check.conditions.clone(),
        }
    }

    /// Returns why a load balancer should send no requests here, or `None` if it may.
    pub(crate) async fn find_unreadiness(&self) -> Option<&'static str> {
        // Without a lease a check takes seconds, and changes nothing.
        let check = match self.has_lease() {
            true => Some(self.find_recent_check().await),
            false => None,
        };
        self.judge_readiness(check.as_deref())
    }

    fn has_lease(&self) -> bool {
        (self.own.host.membership.as_ref()).is_none_or(|membership| membership.has_lease())
    }

    fn judge_readiness(&self, check: Option<&Check>) -> Option<&'static str> {
        match check.filter(|_| self.has_lease()) {
            None => Some("this host has no lease"),
            Some(check) if !check.has_store => Some("the store does not answer"),
            Some(check) if check.is_draining => Some("this host is draining"),
            Some(_) => None,
        }
    }

    /// Encodes all metrics. It uses the last check, so a scrape never waits for another machine.
    pub(crate) async fn encode_metrics(&self) -> String {
        let (host, mut registry) = (&self.own.host, Registry::with_prefix("tidepool"));
        let r = &mut registry;
        if let Some(node) = &self.node {
            // The check has this node's conditions too.
            node.add_metrics(r).await;
        }
        let last = self.last.lock().clone();
        let check = match last {
            Some(check) => check,
            None => self.find_recent_check().await,
        };
        add_conditions(r, &check.conditions);
        let states = [HostState::Active, HostState::Draining, HostState::Lost].map(HostState::name);
        let hosts = states.map(|state| (state, check.hosts.get(state).copied().unwrap_or(0)));
        add_gauges(r, ("hosts", "state"), "Hosts of this host's domain", &hosts);
        if let Some(capacity) = check.capacity {
            add_capacity(r, capacity);
        }
        let local = list_local_sandboxes(host);
        let count = |state| local.iter().filter(|s| s.state == state).count() as u64;
        let sandboxes = [
            ("running", count(SandboxState::Running)),
            ("paused", count(SandboxState::Paused)),
            ("starting", count(SandboxState::Starting)),
        ];
        add_gauges(
            r,
            ("sandboxes", "state"),
            "Sandboxes on this host",
            &sandboxes,
        );
        let help = "Size of the files and memory in the newest checkpoints of these sandboxes";
        let bytes = local.iter().map(|s| s.checkpoint_bytes).sum();
        add_gauge(r, "checkpoint_bytes", help, bytes);
        let is_ready = self.judge_readiness(Some(&check)).is_none();
        add_gauge(
            r,
            "host_ready",
            "1 if /readyz answers with status 200",
            is_ready.into(),
        );
        let total = host.limits.usable_memory_bytes;
        add_gauge(
            r,
            "sandbox_memory_bytes",
            "Memory for all sandboxes of this host",
            total,
        );
        let memory = host.describe_memory();
        let help = "Memory that sandboxes of this host use or are about to use, without caches";
        add_gauge(r, "sandbox_memory_used_bytes", help, memory.used_bytes);
        let help =
            "Sandboxes and creations of this host that wait until a host has memory for them";
        add_gauge(r, "waiting_sandboxes", help, memory.waiting);
        let free = memory.free_bytes;
        let help = "Memory of this host that no sandbox uses, or 0 if the host takes no sandboxes";
        add_gauge(
            r,
            "sandbox_memory_free_bytes",
            help,
            if is_ready && !host.config.no_sandboxes {
                free
            } else {
                0
            },
        );
        if let Ok(bytes) = host.disks.space.read_all_free_bytes() {
            add_gauge(
                r,
                "host_free_bytes",
                "Free space of the state directory's disk",
                bytes,
            );
        }
        let help = "Unix time at which this host's certificate expires";
        let expires_s = self.own.certificate.get().validity.expires_ms / 1000;
        add_gauge(r, "certificate_expiry_timestamp_seconds", help, expires_s);
        let (queue, help) = (&host.events.queue, "Events that are not in the log yet");
        add_gauge(r, "waiting_events", help, queue.count_waiting());
        let help = "Events that this host could not log";
        add_counter(r, "dropped_events", help, queue.count_dropped());
        METRICS.encode(&registry)
    }
}

fn add_capacity(r: &mut Registry, capacity: FleetCapacity) {
    let help = "Memory for sandboxes on all hosts of this domain that take sandboxes";
    add_gauge(r, "fleet_memory_bytes", help, capacity.memory_bytes);
    let help = "Memory of these hosts that no sandbox uses";
    add_gauge(r, "fleet_memory_free_bytes", help, capacity.free_bytes);
    let help = "Sandboxes and creations of this domain that need a host with room";
    add_gauge(r, "fleet_waiting_sandboxes", help, capacity.waiting);
}
