//! Replaces dead store nodes, while this node leads the meta group.
//!
//! [`Mender::plan`] decides. This loop asks the members, proposes the step, and tells the operator.
//! See `docs/design/106-mending.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::store::UpkeepReport;
use tidepool_proto::cluster::NodeState;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{DomainId, GroupId, NodeId};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_state_machine::mending::{Mender, NodeView, Obstacle, Plan, Step, Survey};
use tidepool_store_state_machine::{ClusterState, Death, read_domain};
use tokio::task::JoinSet;

use super::group::skip_outdated;
use crate::context::NodeContext;
use crate::membership::cluster::load_state;
use crate::membership::host_records::load_hosts;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Mending {
    context: Arc<NodeContext>,
    mender: Mutex<Mender>,
    /// The node whose replacement waits, and the reason.
    wait: Mutex<Option<(NodeId, Obstacle)>>,
}

impl Mending {
    pub(super) fn new(context: Arc<NodeContext>, replace_after: Option<Duration>) -> Self {
        Self {
            context,
            mender: Mutex::new(Mender::new(replace_after)),
            wait: Mutex::default(),
        }
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let wait = self.mend().await.unwrap_or_else(|e| {
                tracing::debug!(error = %e, "cannot look after dead nodes");
                None
            });
            let earlier = std::mem::replace(&mut *self.wait.lock(), wait);
            if let Some((node, obstacle)) = wait.filter(|_| wait != earlier) {
                tracing::warn!(node = node.0, ?obstacle, "cannot replace silent node yet");
            }
        }
    }

    /// Returns a condition while a replacement waits.
    pub(super) fn describe_wait(&self) -> Option<Condition> {
        let (node, obstacle) = (*self.wait.lock())?;
        let (reason, remedy) = describe_obstacle(obstacle);
        let subject = format!("store node {node}");
        let message = format!("{subject} is not replaced yet, because {reason}");
        Some(ConditionKind::UpkeepFailing.raise(subject, message, remedy))
    }

    /// Makes one pass. Returns the node whose replacement waits, and the reason.
    async fn mend(&self) -> Result<Option<(NodeId, Obstacle)>, RequestError> {
        let Some(survey) = self.make_survey().await? else {
            return Ok(None);
        };
        let plan = self.mender.lock().plan(&survey, self.context.clock.now());
        match plan {
            Plan::Rest => Ok(None),
            Plan::Wait(node, obstacle) => Ok(Some((node, obstacle))),
            Plan::Take(node, step) => {
                if self.take_step(&survey, node, step).await? {
                    tracing::info!(node = node.0, ?step, "took a step for a silent node");
                    self.log_step(&survey.cluster, node, step).await?;
                }
                Ok(None)
            }
        }
    }

    /// Proposes a step. Returns whether it has taken effect.
    async fn take_step(
        &self,
        survey: &Survey,
        node: NodeId,
        step: Step,
    ) -> Result<bool, RequestError> {
        let command = survey.build_command(node, step).into();
        let proposed = self.context.propose_here(GroupId::META, command).await;
        if let Ok(reply) = skip_outdated(proposed) {
            return Ok(reply.is_some());
        }
        // A replacement moves the meta group's leadership too, which can swallow the answer.
        tokio::time::sleep(INTERVAL).await;
        let wanted = match step {
            Step::Drain => NodeState::Draining,
            Step::Remove => NodeState::Removed,
            Step::DeclareDead | Step::Revive => NodeState::Active,
        };
        let cluster = load_state(&self.context)?.unwrap_or_default();
        Ok(cluster.dead.get(&node) != survey.cluster.dead.get(&node)
            && cluster.node(node).is_some_and(|n| n.state == wanted))
    }

    /// Returns `None` if there is nothing to look for, or if this node does not lead throughout.
    async fn make_survey(&self) -> Result<Option<Survey>, RequestError> {
        let context = &self.context;
        let Some(term) = find_led_term(context) else {
            return Ok(None);
        };
        if !load_state(context)?.is_some_and(|cluster| self.mender.lock().needs_survey(&cluster)) {
            return Ok(None);
        }
        let Some(cluster) = context.read_group(GroupId::META, load_state).await? else {
            return Ok(None);
        };
        let members = Vec::from_iter(cluster.members().map(|node| node.id));
        let mut views = ask_for_topologies(context, &members).await;
        if views.len() < members.len() {
            add_releases_and_space(context, &mut views).await;
        }
        let survey = Survey {
            leader: context.node_id,
            term,
            cluster,
            views,
        };
        // A leader that does not even hear itself knows nothing about the others.
        let is_sound = survey.views.contains_key(&context.node_id);
        Ok((is_sound && find_led_term(context) == Some(term)).then_some(survey))
    }

    /// Tells a node's new state to the operators of every domain, since all share the store.
    async fn log_step(
        &self,
        before: &ClusterState,
        node: NodeId,
        step: Step,
    ) -> Result<(), RequestError> {
        let (state, reason) = match step {
            Step::Drain => ("draining", "it is dead, and other nodes get its replicas"),
            Step::Remove => ("removed", "it is dead, and holds no replicas"),
            Step::Revive if before.dead.get(&node) == Some(&Death::Drained) => {
                ("active", "it responds again")
            }
            Step::DeclareDead | Step::Revive => return Ok(()),
        };
        let hosts = self.context.run_blocking(load_hosts).await?;
        let domains = hosts.iter().filter_map(|h| read_domain(&h.domain).ok());
        let message = format!("store node {node} is now {state}: {reason}");
        let event = NewEvent::new("node.changed", message).for_operators();
        let event = event.with("node", node).with("state", state);
        for domain in BTreeSet::from_iter(domains.chain([DomainId::default()])) {
            self.context.log_event(&domain, event.clone());
        }
        Ok(())
    }
}

fn find_led_term(context: &NodeContext) -> Option<u64> {
    let mut statuses = context.driver.statuses().into_iter();
    let led = statuses.find(|status| status.group == GroupId::META && status.leads);
    led.map(|status| status.term)
}

/// Sends a request to several nodes at once. Leaves out the nodes that fail or are late.
async fn ask_all(
    context: &NodeContext,
    nodes: &[NodeId],
    op: request::Op,
) -> Vec<(NodeId, response::Op)> {
    let mut questions = JoinSet::new();
    for node in nodes.iter().copied() {
        let (client, op) = (context.client.clone(), op.clone());
        questions.spawn(async move {
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.call_node(node, op));
            Some((node, answer.await.ok()?.ok()?))
        });
    }
    questions.join_all().await.into_iter().flatten().collect()
}

async fn ask_for_topologies(context: &NodeContext, nodes: &[NodeId]) -> BTreeMap<NodeId, NodeView> {
    let question = request::Op::Topology(request::TopologyRequest {});
    let mut views = BTreeMap::<NodeId, NodeView>::new();
    for (node, answer) in ask_all(context, nodes, question).await {
        if let response::Op::Topology(topology) = answer
            && topology.node == node.0
        {
            views.entry(node).or_default().topology = topology;
        }
    }
    views
}

async fn add_releases_and_space(context: &NodeContext, views: &mut BTreeMap<NodeId, NodeView>) {
    let nodes = Vec::from_iter(views.keys().copied());
    let (reports, statuses) = tokio::join!(
        ask_all(context, &nodes, request::Op::Upkeep(request::Upkeep {})),
        ask_all(context, &nodes, request::Op::Status(request::Status {})),
    );
    for (node, answer) in reports.into_iter().chain(statuses) {
        let view = views.entry(node).or_default();
        match answer {
            response::Op::Record(json) => {
                let mut report: UpkeepReport = serde_json::from_slice(&json).unwrap_or_default();
                view.release = report.releases.remove(&node.0).unwrap_or_default();
            }
            response::Op::Status(status) => {
                view.chunk_bytes = status.chunk_bytes;
                view.free_bytes = if status.full { 0 } else { status.free_bytes };
            }
            _ => {}
        }
    }
}

/// Returns the reason for a wait, and the action that ends the wait.
fn describe_obstacle(obstacle: Obstacle) -> (String, &'static str) {
    match obstacle {
        Obstacle::Upgrade => (
            "the other store nodes do not all report the same release".into(),
            "finish the upgrade",
        ),
        Obstacle::HeardElsewhere => (
            "other store nodes still reach it".into(),
            "check the network between the store nodes",
        ),
        Obstacle::OtherSilent(other) => (
            format!("store node {other} does not respond either"),
            "start that node again, or wait until it counts as dead too",
        ),
        Obstacle::NoLeader(group) => (
            format!("group {group} of the store has no leader"),
            "start the silent nodes again",
        ),
        Obstacle::OtherReplacement(other) => (
            format!("the replicas of store node {other} are being copied"),
            "wait while `tidepool node list` shows replicas moving",
        ),
        Obstacle::TooFewNodes => (
            "fewer than three active nodes would be left".into(),
            "let another node join",
        ),
        Obstacle::TooFewZones => (
            "the replicas would lie in fewer zones".into(),
            "let a node join in the dead node's zone, or in a new zone",
        ),
        Obstacle::NoSpace(other) => (
            format!("store node {other} lacks the space for more replicas"),
            "add space, or let another node join",
        ),
    }
}
