//! The work that a node does by itself: it applies automatic retention rules, starts collections
//! and scrubs, and replaces dead nodes. See `docs/design/26-upkeep.md`.
//!
//! | task | runs on | file |
//! |---|---|---|
//! | removes checkpoints and images | the leader of the meta group | `retention`, `images` |
//! | starts collections | the leader of the meta group | `collections` |
//! | replaces dead nodes | the leader of the meta group | `mending` |
//! | lets turns, sandboxes and tombstones expire | the leader of each shard | `expiry` |
//! | watches the disk, and asks for collections | every node | `disk`, `forecast` |
//! | starts scrubs | every node | `scrubs` |
//!
//! `Node::start` spawns the tasks. The API calls [`Upkeep::reclaim`] and [`Upkeep::report`].

mod collections;
mod disk;
mod expiry;
mod forecast;
mod group;
mod images;
mod mending;
mod pauses;
mod removal_tally;
mod report;
mod retention;
mod scrubs;

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::ErrorKind;
use tidepool_proto::api::store::{BrokenSandbox, UpkeepReport};
use tidepool_proto::wire::{request, response};
use tokio::task::JoinSet;

use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::maintenance::gc::Collector;
use crate::maintenance::scrub::Scrubber;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;
use collections::Collections;
use disk::DiskWatch;
use expiry::Expirer;
pub(crate) use expiry::load_scopes;
pub(crate) use group::load_local_rules;
pub(crate) use images::list_image_marks;
use mending::Mending;
use retention::Retainer;
use scrubs::Scrubs;

pub(crate) struct Upkeep {
    context: Arc<NodeContext>,
    retainer: Arc<Retainer>,
    collections: Arc<Collections>,
    expirer: Arc<Expirer>,
    disk: Arc<DiskWatch>,
    scrubs: Arc<Scrubs>,
    mending: Arc<Mending>,
    collect_every: Duration,
    started_ms: u64,
}

impl Upkeep {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        collector: Arc<Collector>,
        scrubber: Arc<Scrubber>,
        config: &NodeConfig,
    ) -> Arc<Self> {
        let options = &config.upkeep;
        let retainer = Arc::new(Retainer::new(context.clone(), options.retention.clone()));
        let (own, every) = (context.clone(), options.collect_every);
        let disk = Arc::new(DiskWatch::new(context.clone(), config));
        Arc::new(Self {
            collections: Arc::new(Collections::new(own, collector, retainer.clone(), every)),
            expirer: Arc::new(Expirer::new(context.clone(), options.keep_tombstones)),
            scrubs: Arc::new(Scrubs::new(scrubber, disk.clone(), config)),
            mending: Arc::new(Mending::new(context.clone(), options.replace_node_after)),
            context,
            retainer,
            disk,
            collect_every: every,
            started_ms: now_ms(),
        })
    }

    pub(crate) fn spawn_tasks(&self, tasks: &mut JoinSet<()>) {
        tasks.spawn(self.retainer.clone().run());
        tasks.spawn(self.collections.clone().run());
        tasks.spawn(self.expirer.clone().run());
        tasks.spawn(self.disk.clone().run());
        tasks.spawn(self.scrubs.clone().run());
        tasks.spawn(self.mending.clone().run());
    }

    /// Orders a collection, and waits a moment for its end.
    pub(crate) async fn reclaim(&self, r: request::Reclaim) -> Result<response::Op, RequestError> {
        Ok(response::Op::Reclaimed(self.collections.reclaim(r).await?))
    }

    /// Describes this node's disk and tasks, and its replica of the rules.
    pub(crate) async fn build_report(&self) -> Result<UpkeepReport, RequestError> {
        let failures = [self.retainer.read_failure(), self.expirer.read_failure()];
        let observed = report::Observed {
            disk: self.disk.read_state(),
            scrub: self.scrubs.read_state(),
            failures: failures.into_iter().flatten().collect(),
            mending: self.mending.describe_wait(),
            collect_every: self.collect_every,
            started_ms: self.started_ms,
        };
        let build = |context: &NodeContext| report::build_report(context, observed);
        self.context.run_blocking(build).await
    }

    /// Answers a request for the report, with the broken sandboxes that its sender may see.
    pub(crate) async fn report(
        &self,
        broken: Vec<BrokenSandbox>,
    ) -> Result<response::Op, RequestError> {
        let report = UpkeepReport {
            broken,
            ..self.build_report().await?
        };
        let json = serde_json::to_vec(&report).map_err(|e| {
            RequestError::new(ErrorKind::Failed, format!("cannot encode a report: {e}"))
        })?;
        Ok(response::Op::Record(json.into()))
    }
}
