//! This host as a node of Kubernetes. It drains while its node is cordoned, and keeps an *anchor*
//! there while it has sandboxes. See `docs/design/84-kubernetes.md`.

mod anchor;
mod api_server;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tidepool_basics::tasks;
use tidepool_proto::api::EvacuateHost;
use tidepool_proto::hosts::HostState;
use tokio_util::task::AbortOnDropHandle;

use self::anchor::Anchor;
use self::api_server::ApiServer;
use crate::cluster::evacuation::{change_own_state, hurry_drain};
use crate::error::{Context, Result};
use crate::host::Host;

const INTERVAL: Duration = Duration::from_secs(2);
/// The anchor is compared with the sandboxes at each change, and after so many rounds.
const ANCHOR_ROUNDS: u64 = 15;
/// Commands with input are cut off shortly before the end of this time.
const EVACUATION_MS: u64 = 60_000;
/// Exists in the state directory while a cordon is the cause of this host's drain.
const CORDON_FILE: &str = "cordoned";
/// Autoscalers set these in place of a cordon.
const LEAVING_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

pub(crate) struct KubernetesNode {
    host: Arc<Host>,
    server: ApiServer,
    /// The name of the anchor's `PodTemplate`.
    template: String,
    name: String,
    /// The error of the last round.
    pub(crate) failure: Mutex<Option<String>>,
}

fn is_cordoned(node: &Value) -> bool {
    let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
    node["spec"]["unschedulable"] == true
        || taints.any(|taint| LEAVING_TAINTS.iter().any(|key| taint["key"] == *key))
}

/// The kubelet tells of a shutdown only in the message of a condition.
fn is_shutting_down(node: &Value) -> bool {
    let conditions = node["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    conditions
        .filter_map(|c| c["message"].as_str())
        .any(|text| text.contains("node is shutting down"))
}

impl KubernetesNode {
    /// Begins to follow the node, if the options ask for it.
    pub(crate) fn start(host: &Arc<Host>) -> Result<Option<Arc<Self>>> {
        let Some(template) = host.config.kubernetes_anchor.clone() else {
            return Ok(None);
        };
        let node = Arc::new(Self {
            host: host.clone(),
            server: ApiServer::find()?,
            template,
            name: host.config.choose_host_name(),
            failure: Mutex::default(),
        });
        tasks::spawn(node.clone().run());
        Ok(Some(node))
    }

    async fn read_node(&self) -> Result<Value> {
        self.server.read(&format!("nodes/{}", self.name)).await
    }

    /// Returns whether the node is about to go, so that no pod may follow this one.
    pub(crate) async fn is_leaving(&self) -> bool {
        self.read_node()
            .await
            .is_ok_and(|node| is_cordoned(&node) || is_shutting_down(&node))
    }

    async fn run(self: Arc<Self>) {
        let (mut evacuation, mut has_anchor) = (None, None);
        let anchor = Anchor {
            server: &self.server,
            template: &self.template,
            node: &self.name,
        };
        for round in 0u64.. {
            let needs_anchor = !self.host.sandboxes.list_living().is_empty();
            let mut placed = Ok(true);
            if has_anchor != Some(needs_anchor) || round.is_multiple_of(ANCHOR_ROUNDS) {
                placed = anchor.adjust(needs_anchor).await;
                has_anchor = matches!(placed, Ok(true)).then_some(needs_anchor);
            }
            let result = self.follow_cordon(&mut evacuation).await.and(placed);
            *self.failure.lock() = result.err().map(|e| e.message);
            tokio::select! {
                () = tokio::time::sleep(INTERVAL) => {}
                () = self.host.sandboxes.starts.notified(), if !needs_anchor => {}
            }
        }
    }

    async fn follow_cordon(&self, evacuation: &mut Option<AbortOnDropHandle<()>>) -> Result<()> {
        let marker = self.host.state.root().join(CORDON_FILE);
        if !is_cordoned(&self.read_node().await?) {
            *evacuation = None;
            if marker.exists() {
                let cause = "its node is no longer cordoned";
                change_own_state(&self.host, HostState::Active, cause).await?;
                std::fs::remove_file(&marker).context("removing the note of a cordon")?;
            }
        } else if evacuation.is_none() {
            std::fs::write(&marker, "").context("noting a cordon")?;
            change_own_state(&self.host, HostState::Draining, "its node is cordoned").await?;
            let task = tasks::spawn(keep_evacuating(self.host.clone()));
            *evacuation = Some(AbortOnDropHandle::new(task));
        }
        Ok(())
    }
}

/// A successor may appear only after the deadline of the first evacuation.
async fn keep_evacuating(host: Arc<Host>) {
    let request = EvacuateHost {
        deadline_ms: EVACUATION_MS,
    };
    while hurry_drain(&host, &request).await.is_ok() {
        tokio::time::sleep(INTERVAL).await;
    }
}
