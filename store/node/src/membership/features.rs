//! Finds out which features all members of the cluster have. See `docs/design/25-features.md`.
//!
//! Code that proposes a command which 0.8 lacks calls `AgreedFeatures::is_agreed` first.
//! `Node::start` spawns [`run`].

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::cluster::{Features, FeaturesRequest, Join};
use tidepool_proto::features::{FEATURES, LAST_USE, check_version, infer_version};
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, NodeId};
use tokio::task::JoinSet;

use crate::context::NodeContext;
use crate::membership::cluster;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while this node has no list of nodes.
const STARTING_INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the other members until all features are agreed.
pub(crate) async fn run(context: Arc<NodeContext>) {
    while !FEATURES.iter().all(|name| context.features.is_agreed(name)) {
        // A new node asks its seeds: nodes of 0.8 can send it the list only after an agreement.
        let has_list = matches!(cluster::load_state(&context), Ok(Some(_)));
        if let Err(e) = refresh(&context).await {
            tracing::debug!(error = %e, "cannot compare the features of the nodes");
        }
        let pause = if has_list {
            INTERVAL
        } else {
            STARTING_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// Refuses a new node that is too old, or lacks an agreed feature.
pub(crate) async fn check_new_node(
    context: &Arc<NodeContext>,
    join: &Join,
) -> Result<(), RequestError> {
    let is_known = |name: &str| join.features.split(',').any(|known| known == name);
    let version = infer_version(&join.version, is_known(LAST_USE));
    let remedy = "upgrade this machine before it joins";
    check_version("the new store node", version, "the cluster", remedy)
        .map_err(|text| RequestError::new(ErrorKind::Conflict, text))?;
    if !FEATURES.iter().copied().all(is_known) {
        // Another member may have noticed the agreement first.
        refresh(context).await?;
    }
    let agreed = context.features.names();
    match agreed.iter().find(|name| !is_known(name)) {
        None => Ok(()),
        Some(name) => Err(RequestError::new(
            ErrorKind::Conflict,
            format!("the cluster uses the feature `{name}`; {remedy}"),
        )),
    }
}

/// Answers a request for this node's features.
pub(crate) fn describe(context: &NodeContext) -> Result<response::Op, RequestError> {
    Ok(response::Op::Features(Features {
        known: FEATURES.iter().map(ToString::to_string).collect(),
        agreed: context.features.names(),
        next_node: cluster::load_state(context)?.map_or(0, |state| state.next_node.0),
    }))
}

/// Asks all other members, and saves the features that turn out to be agreed.
async fn refresh(context: &Arc<NodeContext>) -> Result<(), RequestError> {
    let next_node = cluster::load_state(context)?.map(|state| state.next_node);
    let mut queries = JoinSet::new();
    for (node, _) in cluster::list_others(context)? {
        let context = context.clone();
        queries.spawn(async move { ask_node(&context, node).await });
    }
    let agreed = find_agreed(next_node, &queries.join_all().await);
    let save = move |context: &NodeContext| {
        let saved = context.features.add(agreed);
        saved.map_err(|e| RequestError::new(ErrorKind::Failed, e.to_string()))
    };
    context.run_blocking(save).await
}

async fn ask_node(context: &NodeContext, node: NodeId) -> Option<Features> {
    let op = request::Op::Features(FeaturesRequest {});
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, context.client.call_node(node, op));
    match answer.await.ok()? {
        Ok(response::Op::Features(features)) => Some(features),
        _ => None,
    }
}

/// Returns the features that all members have, and those of this release that a member knows to be
/// agreed. A silent member's report is `None`. `next_node` is from this node's list, if it has one.
fn find_agreed(next_node: Option<NodeId>, reports: &[Option<Features>]) -> Vec<String> {
    let answers = || reports.iter().flatten();
    // A newer list may have a member that was not asked.
    let has_all_answers = answers().count() == reports.len()
        && next_node.is_some_and(|next| answers().all(|report| report.next_node <= next.0));
    let is_agreed = |name: &String| {
        answers().any(|report| report.agreed.contains(name))
            || (has_all_answers && answers().all(|report| report.known.contains(name)))
    };
    let names = FEATURES.iter().map(ToString::to_string);
    names.filter(is_agreed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_is_agreed_only_if_every_member_has_it() {
        let all = Vec::from_iter(FEATURES.iter().map(ToString::to_string));
        let new = Features {
            known: all.clone(),
            agreed: Vec::new(),
            next_node: 4,
        };
        let agreed_with =
            |third: Option<Features>| find_agreed(Some(NodeId(4)), &[Some(new.clone()), third]);
        assert_eq!(agreed_with(Some(new.clone())), all);
        assert!(agreed_with(Some(Features::default())).is_empty());
        assert!(agreed_with(None).is_empty());
        let knows_more_nodes = Features {
            next_node: 5,
            ..new.clone()
        };
        assert!(agreed_with(Some(knows_more_nodes)).is_empty());
        assert!(find_agreed(None, &[]).is_empty());
        assert_eq!(find_agreed(Some(NodeId(2)), &[]), all);

        let witness = Features {
            agreed: all.clone(),
            ..new.clone()
        };
        assert_eq!(find_agreed(None, &[Some(witness), None]), all);
    }
}
