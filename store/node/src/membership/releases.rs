//! Decides by their releases with which members this node exchanges raft messages, and whether it
//! has to exit. See `docs/design/25-features.md`.
//!
//! Each connection to a peer passes the [`ReleaseGate`]. `Node::failed` waits for the exit.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidepool_proto::NodeId;
use tidepool_proto::features::{LAST_USE, check_version};
use tidepool_proto::release::Release;
use tokio::sync::watch;

use crate::storage::agreed_features::AgreedFeatures;

const REMEDY: &str =
    "upgrade all store nodes to 0.8 first, or stop them all and upgrade them together";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("{0}")]
    TooOld(String),
    /// The peer runs 0.8, and would pass this node's commands on to an older member.
    #[error(
        "store node {0} runs 0.8, and another member may be older; start all store nodes with 0.8 \
         or newer, or remove the dead ones"
    )]
    MayHaveOlderPeer(NodeId),
}

pub(crate) struct ReleaseGate {
    own: NodeId,
    features: Arc<AgreedFeatures>,
    /// The peers whose last connection was refused.
    refused: watch::Sender<BTreeMap<NodeId, Refusal>>,
}

impl ReleaseGate {
    pub(crate) fn new(own: NodeId, features: Arc<AgreedFeatures>) -> Self {
        Self {
            own,
            features,
            refused: watch::Sender::default(),
        }
    }

    /// Admits a peer or tells why not. Logs each new refusal.
    pub(crate) fn admit(&self, peer: NodeId, version: &str) -> Result<(), String> {
        let refusal = find_refusal(self.own, peer, version, self.features.is_agreed(LAST_USE));
        let mut earlier = None;
        self.refused.send_modify(|refused| {
            earlier = refused.remove(&peer);
            refused.extend(refusal.clone().map(|refusal| (peer, refusal)));
        });
        let Some(why) = refusal else {
            return Ok(());
        };
        if earlier.as_ref() != Some(&why) {
            tracing::warn!(peer = peer.0, %why, "refused a store node");
        }
        Err(why.to_string())
    }

    /// Waits until old members leave this node no majority among the voters of the meta group.
    /// Returns the message for the operator.
    pub(crate) async fn wait_for_old_majority(&self, list_voters: impl Fn() -> Vec<u64>) -> String {
        let mut changes = self.refused.subscribe();
        loop {
            let voters = list_voters();
            if let Some(reason) = find_reason_to_exit(&changes.borrow_and_update(), &voters) {
                return reason;
            }
            // This gate keeps the sender alive.
            let _ = changes.changed().await;
        }
    }
}

fn find_refusal(
    own: NodeId,
    peer: NodeId,
    version: &str,
    is_last_use_agreed: bool,
) -> Option<Refusal> {
    let names = [peer, own].map(|node| format!("store node {node}"));
    if let Err(text) = check_version(&names[0], version, &names[1], REMEDY) {
        return Some(Refusal::TooOld(text));
    }
    let is_of_0_8 = Release::parse(version) == Release::parse("0.8");
    (is_of_0_8 && !is_last_use_agreed).then_some(Refusal::MayHaveOlderPeer(peer))
}

/// An old minority is only refused: a forgotten machine that boots must not stop the cluster.
fn find_reason_to_exit(refused: &BTreeMap<NodeId, Refusal>, voters: &[u64]) -> Option<String> {
    let of_voters = Vec::from_iter(voters.iter().filter_map(|id| refused.get(&NodeId(*id))));
    let too_old = of_voters.iter().find(|r| matches!(r, Refusal::TooOld(_)))?;
    (of_voters.len() * 2 >= voters.len()).then(|| too_old.to_string())
}

#[cfg(test)]
mod tests {
    use tidepool_proto::release::VERSION;

    use super::*;

    #[test]
    fn node_of_0_8_is_admitted_only_after_the_agreement_and_an_older_one_never() {
        let judge = |version, is_agreed| find_refusal(NodeId(1), NodeId(2), version, is_agreed);
        assert_eq!(judge(VERSION, false), None);
        assert_eq!(judge("0.8.0", true), None);
        let waits = Refusal::MayHaveOlderPeer(NodeId(2));
        assert_eq!(judge("0.8.0", false), Some(waits));
        assert!(matches!(judge("", true), Some(Refusal::TooOld(_))));
        let text = format!(
            "store node 2 runs 0.7.0, and store node 1 runs {VERSION}, which needs 0.8 or newer; \
             {REMEDY}"
        );
        assert_eq!(judge("0.7.0", true), Some(Refusal::TooOld(text)));
    }

    #[test]
    fn node_exits_only_if_an_old_member_leaves_it_no_majority() {
        let exits = |others: &[&str]| {
            let refuse = |(id, version): (u64, &&str)| {
                find_refusal(NodeId(1), NodeId(id), version, false).map(|why| (NodeId(id), why))
            };
            let refused = (2..).zip(others).filter_map(refuse).collect();
            let voters = Vec::from_iter(1..=others.len() as u64 + 1);
            find_reason_to_exit(&refused, &voters).is_some()
        };
        assert!(exits(&["0.7.0"]));
        assert!(exits(&["0.7.0", "0.7.0"]));
        assert!(exits(&["0.8.0", "0.7.0"]));
        assert!(!exits(&[VERSION, "0.7.0"]));
        assert!(!exits(&[VERSION, VERSION, "0.7.0", "0.7.0"]));
        assert!(!exits(&["0.8.0", "0.8.0"]));
    }
}
