//! Garbage collection of chunks, driven by the node that leads the meta group.
//!
//! [`tidepool_store_state_machine::gc`] explains why a collection is safe; this module walks the
//! chunks. A collection may stop at any step, and the next one begins a new round.
//!
//! Nothing is swept unless every reachable chunk was found. If a group does not confirm a step, the
//! collection ends. Each replica deletes the swept bodies when it applies the sweep.

mod collection;
mod mark_set;
mod marker;
mod pages;
mod report;

use std::sync::Arc;

use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_state_machine::{keys, op};
use tokio::sync::mpsc;

use crate::context::NodeContext;
use crate::request_error::RequestError;
use collection::Collection;
use report::{LatestReport, Progress, start_report};

pub(crate) use pages::{read_links, read_old_chunks, read_roots};
pub use report::{GcReport, Phase};

/// Limit of the time that a collection waits for uploads, in milliseconds.
const MAX_GRACE_MS: u64 = 24 * 3600 * 1000;

/// Accepts orders for collections, and knows the latest report.
pub(crate) struct Collector {
    context: Arc<NodeContext>,
    orders: mpsc::Sender<request::GcRun>,
    latest: Arc<LatestReport>,
}

/// The accepted orders. [`Collector::run`] carries them out.
pub(crate) type GcOrders = mpsc::Receiver<request::GcRun>;

impl Collector {
    pub(crate) fn new(context: Arc<NodeContext>) -> (Self, GcOrders) {
        let (orders, queue) = mpsc::channel(1);
        let collector = Self {
            context,
            orders,
            latest: Arc::default(),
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
        // Only the leader of the meta group collects. This read fails on other nodes.
        let read_round = |context: &NodeContext| context.gc_round(GroupId::META);
        let newest_round = self.context.read_group(GroupId::META, read_round).await?;
        if let Some(running) = self.latest.get_running() {
            return encode_report(&running);
        }
        let started = start_report(r.dry);
        let Ok(order) = self.orders.try_reserve() else {
            return Err(RequestError::retry("a collection is about to start; retry"));
        };
        // Set first, or it could replace the report of the collection's end.
        self.latest.start(&started, newest_round);
        order.send(r);
        encode_report(&started)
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

    /// Carries out orders, one after the other, until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>, mut orders: GcOrders) {
        while let Some(order) = orders.recv().await {
            let progress = Progress::start(self.latest.clone(), order.dry);
            let report = Collection::new(self.context.clone(), progress, &order)
                .run(order.grace_ms)
                .await;
            self.latest.set(&report);
            self.store_report(&report).await;
        }
    }

    /// Stores a report for queries after a restart. A failure only loses the report.
    async fn store_report(&self, report: &GcReport) {
        if !report.dry
            && let Ok(json) = serde_json::to_vec(report)
        {
            let op = op::Op::ReportGc(op::ReportGc {
                round: report.round.0,
                report: json.into(),
            });
            let _ = self.context.propose(GroupId::META, op).await;
        }
    }
}

/// Loads the report that the meta group has stored, or an empty one before the first collection.
fn load_report(context: &NodeContext) -> Result<GcReport, RequestError> {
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
