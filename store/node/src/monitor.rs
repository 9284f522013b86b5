//! A node's metrics and its readiness. `tidepool-store` serves them with [`NodeMonitor::router`];
//! a host adds the metrics of its embedded node to its own.

use std::sync::{Arc, Weak};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tidepool_proto::api::health::{Condition, ConditionKind};

use crate::context::NodeContext;
use crate::maintenance::upkeep::Upkeep;

pub const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

fn to_gauge(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

/// Adds a gauge for one scrape.
pub fn add_gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstGauge::new(to_gauge(value)));
}

/// Adds a counter for one scrape.
pub fn add_counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstCounter::new(value));
}

/// Adds a gauge with one label for one scrape.
pub fn add_gauges(
    registry: &mut Registry,
    (name, label): (&str, &'static str),
    help: &str,
    values: &[(&'static str, u64)],
) {
    let gauges = Family::<[(&'static str, &'static str); 1], Gauge>::default();
    for (text, value) in values {
        (gauges.get_or_create(&[(label, *text)])).set(to_gauge(*value));
    }
    registry.register(name, help, gauges);
}

/// Adds the number of conditions of each kind. Every kind has a series, and no subject is a label.
pub fn add_conditions(registry: &mut Registry, conditions: &[Condition]) {
    let gauges = Family::<[(&'static str, &'static str); 2], Gauge>::default();
    for kind in ConditionKind::ALL {
        let of_kind = conditions.iter().filter(|c| c.kind == kind.name());
        let count = of_kind.fold(0, |sum: u64, c| sum.saturating_add(c.count));
        let labels = [("kind", kind.name()), ("severity", kind.severity().name())];
        gauges.get_or_create(&labels).set(to_gauge(count));
    }
    let help = "Present conditions. A host counts those of its whole cluster, a store node its own";
    registry.register("conditions", help, gauges);
}

/// Reads the state of a running node.
#[derive(Clone)]
pub struct NodeMonitor {
    context: Weak<NodeContext>,
    upkeep: Weak<Upkeep>,
}

impl NodeMonitor {
    pub(crate) fn new(context: &Arc<NodeContext>, upkeep: &Arc<Upkeep>) -> Self {
        Self {
            context: Arc::downgrade(context),
            upkeep: Arc::downgrade(upkeep),
        }
    }

    /// Adds the metrics `node_*`, and returns the node's own conditions. It asks no other node.
    pub async fn add_metrics(&self, registry: &mut Registry) -> Vec<Condition> {
        let (Some(context), Some(upkeep)) = (self.context.upgrade(), self.upkeep.upgrade()) else {
            return Vec::new();
        };
        let r = registry.sub_registry_with_prefix("node");
        add_replicas(r, &context);
        if let Ok(stats) = context.run_blocking(|context| Ok(context.stats())).await {
            let ready = u64::from(stats.ready);
            for (name, help, value) in [
                (
                    "ready",
                    "1 if each replica on this store node has a leader",
                    ready,
                ),
                ("chunks", "Chunks on this store node", stats.chunks),
                ("chunk_bytes", "Size of these chunks", stats.chunk_bytes),
                (
                    "free_bytes",
                    "Free disk space of this store node",
                    stats.free_bytes,
                ),
            ] {
                add_gauge(r, name, help, value);
            }
            let dropped = context.events.count_dropped();
            for (name, help, value) in [
                (
                    "requests",
                    "Requests that this store node answered",
                    stats.requests,
                ),
                (
                    "refusals",
                    "Connections and messages that it refused",
                    stats.refused,
                ),
                (
                    "corruptions",
                    "Damaged bodies and records that it found",
                    stats.corruptions,
                ),
                ("dropped_events", "Events that it could not log", dropped),
            ] {
                add_counter(r, name, help, value);
            }
        }
        let Ok(report) = upkeep.build_report().await else {
            return Vec::new();
        };
        let status = report.status;
        r.register(
            "full_in_seconds",
            "Time until this store node's disk is full; -1 unless the store grows steadily",
            ConstGauge::new(status.full_in_s.map_or(-1, to_gauge)),
        );
        let help = "Unix time at which the last collection ended; 0 for none";
        add_gauge(
            r,
            "collection_timestamp_seconds",
            help,
            status.collected_ms / 1000,
        );
        let help = "Unix time at which this store node's last scrub ended; 0 for none";
        add_gauge(
            r,
            "scrub_timestamp_seconds",
            help,
            status.scrubbed_ms / 1000,
        );
        report.conditions
    }

    /// Builds `/metrics`, `/healthz` and `/readyz` for a node that runs alone.
    pub fn router(self) -> Router {
        Router::new()
            .route("/metrics", get(read_metrics))
            .route("/healthz", get(|| async { "ok\n" }))
            .route("/readyz", get(check_readiness))
            .with_state(self)
    }
}

fn add_replicas(registry: &mut Registry, context: &NodeContext) {
    let statuses = context.driver.statuses();
    let leading = statuses.iter().filter(|s| s.leads).count() as u64;
    let leaderless = statuses.iter().filter(|s| !s.leads && s.leader.is_none());
    let leaderless = leaderless.count() as u64;
    let roles = [
        ("leader", leading),
        ("follower", statuses.len() as u64 - leading - leaderless),
        ("leaderless", leaderless),
    ];
    let help = "Replicas of raft groups on this store node";
    add_gauges(registry, ("replicas", "role"), help, &roles);
    let behind = statuses.iter().map(|s| s.behind.len() as u64).sum();
    let help = "Members that lag behind, in the groups that this store node leads";
    add_gauge(registry, "lagging_members", help, behind);
}

async fn read_metrics(State(monitor): State<NodeMonitor>) -> impl IntoResponse {
    let mut registry = Registry::with_prefix("tidepool");
    let conditions = monitor.add_metrics(&mut registry).await;
    add_conditions(&mut registry, &conditions);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry)
        .expect("a string takes any text");
    ([(header::CONTENT_TYPE, OPEN_METRICS)], text)
}

async fn check_readiness(State(monitor): State<NodeMonitor>) -> (StatusCode, &'static str) {
    match monitor.context.upgrade() {
        Some(context) if context.counters.is_ready() => (StatusCode::OK, "ok\n"),
        _ => (
            StatusCode::SERVICE_UNAVAILABLE,
            "a replica on this node has no leader\n",
        ),
    }
}
