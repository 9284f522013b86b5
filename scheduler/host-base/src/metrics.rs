//! Counts of turns: for Prometheus over all sandboxes, and for `tidepool top` by sandbox. `turn/`,
//! `agent/`, execs and the engine update them.

use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};
use tidepool_proto::api::Activity;
use tidepool_proto::api::store::UpkeepReport;
use tidepool_proto::turn::{TurnStats, Verdict};

/// The number of delays that each sandbox keeps: see [`SandboxMetrics::count_delay`].
const KEPT_DELAYS: usize = 32;

pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The metrics of this daemon.
pub struct Metrics {
    turns: Family<Labels<1>, Counter>,
    answers: Family<Labels<1>, Counter>,
    pub(crate) turns_without_processes: Counter,
    pub restores_without_processes: Counter,
    pub(crate) ready_instances_made: Counter,
    pub(crate) ready_instances_used: Counter,
    pub reruns: Counter,
    pub diverged_reruns: Counter,
    unrecognized: Counter,
    pub backup_failures: Counter,
    pub backup_time: Gauge,
    sent_bytes: Counter,
    /// The logical bytes that a full checkpoint at every turn would have had.
    full_bytes: Counter,
    /// How long complete results and answers were held back.
    exposed: Histogram,
    frozen: Histogram,
    stages: Family<Labels<2>, Histogram>,
    store_free_bytes: Gauge,
    store_full_in: Gauge,
    store_warnings: Gauge,
    failovers: Family<Labels<1>, Counter>,
    failover_time: Histogram,
    deliveries: Family<Labels<1>, Counter>,
    learned_parts: Family<Labels<1>, Counter>,
    prefetched_parts: Family<Labels<1>, Counter>,
    registry: Registry,
}

/// Makes a histogram for times from 1 ms to a minute.
fn build_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 17))
}

fn add_metric<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

/// Makes counters that exist from the start, so that a query also sees their first increase.
fn build_counters(label: &'static str, values: &[&'static str]) -> Family<Labels<1>, Counter> {
    let counters = Family::<Labels<1>, Counter>::default();
    for value in values {
        drop(counters.get_or_create(&[(label, *value)]));
    }
    counters
}

impl Metrics {
    pub(crate) fn count_learned(&self, of: &'static str, parts: usize) {
        let counter = self.learned_parts.get_or_create(&[("of", of)]);
        counter.inc_by(parts as u64);
    }

    pub(crate) fn count_prefetched(&self, of: &'static str, parts: usize) {
        let counter = self.prefetched_parts.get_or_create(&[("of", of)]);
        counter.inc_by(parts as u64);
    }

    /// The texts become `docs/reference/metrics.md`.
    fn new() -> Self {
        let mut registry = Registry::with_prefix("tidepool");
        let r = &mut registry;
        let verdicts = ["clean", "files", "processes", "full", "failed"];
        Self {
            turns: add_metric(
                r,
                "turns",
                "Turns, by the parts of the sandbox that they captured",
                build_counters("verdict", &verdicts),
            ),
            answers: add_metric(
                r,
                "answers",
                "Responses of models to agents. An unprotected one had no checkpoint in time",
                build_counters("outcome", &["safe", "unprotected", "replayed"]),
            ),
            turns_without_processes: add_metric(
                r,
                "turns_without_processes",
                "Turns that saved files, but not the living processes",
                Counter::default(),
            ),
            restores_without_processes: add_metric(
                r,
                "restores_without_processes",
                "Restores that left processes behind",
                Counter::default(),
            ),
            learned_parts: add_metric(
                r,
                "learned_parts",
                "Files, disk pieces and memory packs that this host has added to read lists",
                build_counters("of", &["image", "disk", "memory"]),
            ),
            prefetched_parts: add_metric(
                r,
                "prefetched_parts",
                "Parts that this host has made available early, because a read list names them",
                build_counters("of", &["image", "disk", "memory"]),
            ),
            ready_instances_made: add_metric(
                r,
                "ready_instances_made",
                "Instances that were restored ahead of a fork or a rollback",
                Counter::default(),
            ),
            ready_instances_used: add_metric(
                r,
                "ready_instances_used",
                "Ready instances that a fork or a rollback has taken",
                Counter::default(),
            ),
            reruns: add_metric(
                r,
                "reruns",
                "Journaled commands that ran again, because their checkpoint was lost",
                Counter::default(),
            ),
            diverged_reruns: add_metric(
                r,
                "diverged_reruns",
                "Commands that ran again and had another result",
                Counter::default(),
            ),
            unrecognized: add_metric(
                r,
                "unrecognized_model_requests",
                "Requests that the model proxy does not know. They end no turn",
                Counter::default(),
            ),
            backup_failures: add_metric(
                r,
                "backup_failures",
                "Scheduled backups that failed, are incomplete, or could not delete older ones",
                Counter::default(),
            ),
            backup_time: add_metric(
                r,
                "backup_timestamp_seconds",
                "Unix time of the newest complete backup that this host has seen; 0 for none",
                Gauge::default(),
            ),
            sent_bytes: add_metric(
                r,
                "sent_bytes",
                "Bytes that turns sent to the store",
                Counter::default(),
            ),
            full_bytes: add_metric(
                r,
                "full_bytes",
                "Bytes that a full checkpoint at every turn would have had",
                Counter::default(),
            ),
            exposed: add_metric(
                r,
                "exposed_seconds",
                "Time for which a result or a model's response waited for its checkpoint",
                build_histogram(),
            ),
            frozen: add_metric(
                r,
                "frozen_seconds",
                "Time for which a checkpoint froze its sandbox",
                build_histogram(),
            ),
            stages: add_metric(
                r,
                "stage_seconds",
                "Time that checkpoints waited for each of their stages, and spent in it",
                Family::new_with_constructor(build_histogram as fn() -> Histogram),
            ),
            store_free_bytes: add_metric(
                r,
                "store_free_bytes",
                "Free disk space of the store node that this host asks first",
                Gauge::default(),
            ),
            store_full_in: add_metric(
                r,
                "store_full_in_seconds",
                "Time until that node's disk is full; -1 unless the store grows steadily",
                Gauge::default(),
            ),
            store_warnings: add_metric(
                r,
                "store_warnings",
                "Warnings of that node about its disk, retention, collections and scrubs",
                Gauge::default(),
            ),
            failovers: add_metric(
                r,
                "failovers",
                "Attempts of this host to restore the sandbox of a lost one",
                build_counters("outcome", &["finished", "failed"]),
            ),
            failover_time: add_metric(
                r,
                "failover_seconds",
                "Time from the assignment of a lost host's sandbox until it ran here",
                build_histogram(),
            ),
            deliveries: add_metric(
                r,
                "webhook_deliveries",
                "Attempts of this host to send an event to a webhook",
                build_counters("outcome", &["delivered", "failed"]),
            ),
            registry,
        }
    }

    /// Counts a failover. One that failed has no time.
    pub fn count_failover(&self, time: Option<Duration>) {
        let outcome = if time.is_some() { "finished" } else { "failed" };
        self.failovers.get_or_create(&[("outcome", outcome)]).inc();
        if let Some(time) = time {
            self.failover_time.observe(time.as_secs_f64());
        }
    }

    pub(crate) fn count_delivery(&self, has_arrived: bool) {
        let outcome = if has_arrived { "delivered" } else { "failed" };
        self.deliveries.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub fn set_upkeep(&self, report: &UpkeepReport) {
        let convert = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        self.store_free_bytes.set(convert(report.status.free_bytes));
        self.store_full_in
            .set(report.status.full_in_s.map_or(-1, convert));
        self.store_warnings
            .set(convert(report.warnings.len() as u64));
    }

    /// Makes the histograms of a stage exist before its first use.
    pub(crate) fn declare_stage(&self, stage: &'static str) {
        for state in ["queued", "running"] {
            let labels = [("stage", stage), ("state", state)];
            drop(self.stages.get_or_create(&labels));
        }
    }

    pub(crate) fn count_stage(&self, stage: &'static str, state: &'static str, time: Duration) {
        let labels = [("stage", stage), ("state", state)];
        self.stages
            .get_or_create(&labels)
            .observe(time.as_secs_f64());
    }

    /// Encodes all metrics as OpenMetrics text, with those that were read for this scrape.
    pub fn encode(&self, scraped: &Registry) -> String {
        let mut text = String::new();
        encode_registry(&mut text, &self.registry)
            .and_then(|()| encode(&mut text, scraped))
            .expect("a string takes any text");
        text
    }
}

/// The way in which an agent got its answer.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AnswerOutcome {
    Safe,
    /// Its checkpoint failed or was too slow.
    Unprotected,
    Replayed,
}

/// The counts of one sandbox. Its methods also update [`METRICS`].
#[derive(Default)]
pub struct SandboxMetrics(Mutex<Activity>);

impl SandboxMetrics {
    pub(crate) fn count_turn(&self, verdict: Verdict, stats: &TurnStats) {
        let label = match verdict {
            Verdict::Clean => "clean",
            Verdict::Files => "files",
            Verdict::Processes => "processes",
            Verdict::Full => "full",
        };
        METRICS.turns.get_or_create(&[("verdict", label)]).inc();
        METRICS.sent_bytes.inc_by(stats.sent_bytes);
        METRICS.full_bytes.inc_by(stats.full_bytes);
        if stats.frozen_us > 0 {
            METRICS.frozen.observe(stats.frozen_us as f64 / 1e6);
        }
        let mut activity = self.0.lock();
        *activity.verdicts.entry(verdict).or_default() += 1;
        activity.sent_bytes += stats.sent_bytes;
    }

    pub(crate) fn count_failed_turn(&self) {
        METRICS.turns.get_or_create(&[("verdict", "failed")]).inc();
    }

    /// Notes how long a complete result or answer was held back.
    pub fn count_delay(&self, exposed: Duration) {
        METRICS.exposed.observe(exposed.as_secs_f64());
        let delays = &mut self.0.lock().exposed_us;
        if delays.len() == KEPT_DELAYS {
            delays.remove(0);
        }
        delays.push(exposed.as_micros() as u64);
    }

    pub(crate) fn count_answer(&self, outcome: AnswerOutcome) {
        let label = match outcome {
            AnswerOutcome::Safe => "safe",
            AnswerOutcome::Unprotected => {
                self.0.lock().unprotected_answers += 1;
                "unprotected"
            }
            AnswerOutcome::Replayed => {
                self.0.lock().replayed_answers += 1;
                "replayed"
            }
        };
        METRICS.answers.get_or_create(&[("outcome", label)]).inc();
    }

    pub(crate) fn count_unrecognized_request(&self, path: &str) {
        METRICS.unrecognized.inc();
        let mut activity = self.0.lock();
        activity.unrecognized_requests += 1;
        activity.unrecognized_path = Some(path.to_owned());
    }

    pub(crate) fn activity(&self) -> Activity {
        self.0.lock().clone()
    }
}
