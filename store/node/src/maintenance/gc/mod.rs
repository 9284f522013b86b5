//! Garbage collection of chunks, driven by the node that leads the meta group.
//!
//! [`tidepool_store_state_machine::gc`] explains why a collection is safe; this module walks the
//! chunks. A collection may stop at any step, and the next one begins a new round.
//!
//! If a group does not confirm a step or answer a query, the collection ends. A chunk that its shard
//! lacks is only counted. Each replica deletes the swept bodies when it applies the sweep.

mod collection;
mod held_roots;
mod mark_set;
mod marker;
mod pages;
mod report;
mod uploads;
mod usage;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_proto::api::space::StoreUsage;
use tidepool_proto::wire::{array, request, response, split_names};
use tidepool_proto::{ErrorKind, GcRound, GroupId};
use tidepool_store_state_machine::gc::SPLIT_UNDER_WAY;
use tidepool_store_state_machine::{keys, op};
use tokio::sync::{mpsc, oneshot};

use crate::context::NodeContext;
use crate::request_error::RequestError;
use collection::Collection;
use held_roots::HeldRoots;
use report::{LatestReport, Progress, start_report};
use uploads::Patience;

pub(crate) use pages::{ChunkLinks, query_links, read_links, read_old_chunks, read_roots};
pub use report::{GcReport, Phase};

/// Limit of the time that a collection waits for uploads, in milliseconds.
const MAX_GRACE_MS: u64 = 24 * 3600 * 1000;
/// The same for a collection that the store starts by itself.
const AUTOMATIC_GRACE: Duration = Duration::from_secs(3600);
/// After an operator's request or collection, no automatic one starts for this long. The operator
/// needs the time to read the report, or to order the next one.
const OPERATOR_TIME: Duration = Duration::from_secs(1);

/// A collection that is about to run.
pub(crate) struct Order {
    request: request::GcRun,
    started: GcReport,
    patience: Patience,
    /// Gets the last report of an automatic collection.
    done: Option<oneshot::Sender<GcReport>>,
}

/// Accepts orders for collections, and knows the latest report.
pub(crate) struct Collector {
    context: Arc<NodeContext>,
    orders: mpsc::Sender<Order>,
    latest: Arc<LatestReport>,
    /// The memory for marks.
    mark_bytes: u64,
    held: Arc<HeldRoots>,
    /// Held while an order is placed.
    operators: Mutex<OperatorTurn>,
    /// The last measurement of this node.
    usage: Mutex<StoreUsage>,
}

/// The row of the last collection. Readers of the report alone skip the usage.
#[derive(Serialize, Deserialize)]
struct StoredReport {
    #[serde(flatten)]
    report: GcReport,
    /// That of the last collection that has succeeded.
    #[serde(default)]
    usage: StoreUsage,
}

/// Gives operators precedence over automatic collections.
#[derive(Default)]
struct OperatorTurn {
    /// An operator waits for the end of the running collection.
    is_waiting: bool,
    until: Option<Instant>,
}

/// The accepted orders. [`Collector::run`] carries them out.
pub(crate) type GcOrders = mpsc::Receiver<Order>;

impl Collector {
    pub(crate) fn new(context: Arc<NodeContext>, mark_bytes: u64) -> (Self, GcOrders) {
        let (orders, queue) = mpsc::channel(1);
        let collector = Self {
            context,
            orders,
            latest: Arc::default(),
            mark_bytes,
            held: Arc::default(),
            operators: Mutex::default(),
            usage: Mutex::default(),
        };
        (collector, queue)
    }

    /// Starts a collection, or returns the report of a running one.
    pub(crate) async fn start(&self, r: request::GcRun) -> Result<response::Op, RequestError> {
        if !r.without.len().is_multiple_of(32) || !r.without.as_chunks::<32>().0.is_sorted() {
            return Err(RequestError::invalid(
                "the list of checkpoints must be sorted and have 32 bytes each",
            ));
        }
        if r.grace_ms > MAX_GRACE_MS {
            return Err(RequestError::invalid(format!(
                "a grace period of {} ms is over the limit of {MAX_GRACE_MS} ms",
                r.grace_ms
            )));
        }
        let newest_round = self.read_newest_round().await?;
        let mut operators = self.operators.lock();
        operators.is_waiting = true;
        if let Some(mut running) = self.latest.get_running() {
            if running.automatic {
                // Clients of b337477 order their own only after a collection of the other kind.
                running.dry = !r.dry;
            }
            return encode_report(&running);
        }
        if self.context.shard_map.get().is_splitting() {
            return Err(RequestError::new(ErrorKind::Conflict, SPLIT_UNDER_WAY));
        }
        let started = start_report(r.dry, false);
        let patience = Patience {
            grace: Duration::from_millis(r.grace_ms),
            is_hasty: Arc::default(),
        };
        let order = Order {
            request: r,
            started: started.clone(),
            patience,
            done: None,
        };
        self.place_order(order, newest_round)?;
        encode_report(&started)
    }

    /// Runs a collection for the store itself, and returns its last report. Returns `None` if an
    /// operator or a split has precedence. While `is_hasty` is set, it waits less for
    /// uploads.
    pub(crate) async fn run_automatic(
        &self,
        is_hasty: Arc<AtomicBool>,
    ) -> Result<Option<GcReport>, RequestError> {
        let newest_round = self.read_newest_round().await?;
        let (done, report) = oneshot::channel();
        let grace = AUTOMATIC_GRACE;
        let order = Order {
            request: request::GcRun::default(),
            started: start_report(false, true),
            patience: Patience { grace, is_hasty },
            done: Some(done),
        };
        {
            let operators = self.operators.lock();
            let is_their_turn = operators.until.is_some_and(|until| Instant::now() < until);
            let is_splitting = self.context.shard_map.get().is_splitting();
            if is_their_turn || is_splitting || self.latest.get_running().is_some() {
                return Ok(None);
            }
            self.place_order(order, newest_round)?;
        }
        Ok(report.await.ok())
    }

    /// Begins, renews or ends the hold of a backup.
    pub(crate) async fn hold_chunks(&self, r: request::HoldChunks) -> Result<(), RequestError> {
        let token = array(&r.token, "the token of a hold has 16 bytes")?;
        self.context.driver.sync_read(GroupId::META).await?;
        self.held.replace(token, split_names(&r.names)?)
    }

    /// Fails unless this node leads the meta group: only that node collects.
    async fn read_newest_round(&self) -> Result<GcRound, RequestError> {
        let read_round = |context: &NodeContext| context.gc_round(GroupId::META);
        self.context.read_group(GroupId::META, read_round).await
    }

    fn place_order(&self, order: Order, newest_round: GcRound) -> Result<(), RequestError> {
        let Ok(place) = self.orders.try_reserve() else {
            return Err(RequestError::retry("a collection is about to start; retry"));
        };
        // Set first, or it could replace the report of the collection's end.
        self.latest.start(&order.started, newest_round);
        place.send(order);
        Ok(())
    }

    /// Returns the report of the collection that runs on this node. Without one, returns the newer
    /// of this node's last report and the one that the meta group has stored.
    pub(crate) async fn report(&self) -> Result<response::Op, RequestError> {
        if let Some(running) = self.latest.get_running() {
            return encode_report(&running);
        }
        let stored = self.context.read_group(GroupId::META, load_report).await?;
        encode_report(&self.latest.choose_newer(stored))
    }

    /// Returns the bytes that the last successful collection has found in use.
    pub(crate) async fn report_usage(&self) -> Result<response::Op, RequestError> {
        let json = serde_json::to_vec(&self.read_usage().await?).expect("it has only text keys");
        Ok(response::Op::Record(json.into()))
    }

    async fn read_usage(&self) -> Result<StoreUsage, RequestError> {
        let read = |c: &NodeContext| Ok(c.db.get_state(GroupId::META, &keys::gc_report())?);
        let row = self.context.read_group(GroupId::META, read).await?;
        let stored = row.and_then(|json| serde_json::from_slice::<StoredReport>(&json).ok());
        let own = self.usage.lock().clone();
        let newer = stored.filter(|stored| stored.usage.round > own.round);
        Ok(newer.map_or(own, |stored| stored.usage))
    }

    /// Carries out orders, one after the other, until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>, mut orders: GcOrders) {
        while let Some(order) = orders.recv().await {
            let progress = Progress::start(self.latest.clone(), order.started);
            let context = self.context.clone();
            let collection = Collection::new(
                context,
                progress,
                &order.request,
                self.mark_bytes,
                self.held.clone(),
            );
            let (report, usage) = collection.run(&order.patience).await;
            if let Some(usage) = usage {
                *self.usage.lock() = usage;
            }
            {
                let mut operators = self.operators.lock();
                if std::mem::take(&mut operators.is_waiting) {
                    operators.until = Some(Instant::now() + OPERATOR_TIME);
                }
                self.latest.set(&report);
            }
            self.store_report(&report).await;
            if let Some(done) = order.done {
                let _ = done.send(report);
            }
        }
    }

    /// Stores a report for queries after a restart. A failure only loses the report.
    async fn store_report(&self, report: &GcReport) {
        if report.dry {
            return;
        }
        let usage = self.read_usage().await;
        let stored = StoredReport {
            report: report.clone(),
            usage: usage.unwrap_or_else(|_| self.usage.lock().clone()),
        };
        if let Ok(json) = serde_json::to_vec(&stored) {
            let op = op::Op::ReportGc(op::ReportGc {
                round: report.round.0,
                report: json.into(),
            });
            let _ = self.context.propose(GroupId::META, op).await;
        }
    }
}

/// Loads the report that the meta group has stored, or an empty one before the first collection.
pub(super) fn load_report(context: &NodeContext) -> Result<GcReport, RequestError> {
    let Some(json) = context.db.get_state(GroupId::META, &keys::gc_report())? else {
        return Ok(GcReport::default());
    };
    serde_json::from_slice(&json).map_err(|e| {
        let text = format!("cannot read the stored report of a collection: {e}; run a new one");
        RequestError::corruption(text)
    })
}

fn encode_report(report: &GcReport) -> Result<response::Op, RequestError> {
    let json = serde_json::to_vec(report).map_err(|e| {
        let text = format!("cannot encode the report of a collection: {e}");
        RequestError::new(ErrorKind::Failed, text)
    })?;
    Ok(response::Op::GcReport(json.into()))
}
