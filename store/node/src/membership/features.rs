//! Finds out which features all members of the cluster have. See `docs/design/25-features.md`.
//!
//! Code that proposes a new command calls [`require`] or `AgreedFeatures::is_agreed` first.
//! `Node::start` spawns [`run`].

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::cluster::{Features, FeaturesRequest};
use tidepool_proto::features::Feature;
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

/// The features of another member. `None` if it did not answer.
type Report = (NodeId, Option<Features>);

/// Lists the features on which this node seeks agreement. An agreement shuts older releases out, so
/// a cluster that does not mend itself makes none on that.
fn list_wanted(context: &NodeContext) -> Vec<Feature> {
    let mut wanted = Feature::ALL.to_vec();
    wanted.retain(|feature| *feature != Feature::Mending || context.mends);
    wanted
}

/// Asks the other members until all wanted features are agreed.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let wanted = list_wanted(&context);
    while !wanted.iter().all(|f| context.features.is_agreed(*f)) {
        if !matches!(cluster::load_state(&context), Ok(Some(_))) {
            tokio::time::sleep(STARTING_INTERVAL).await;
            continue;
        }
        if let Err(e) = refresh(&context).await {
            tracing::debug!(error = %e, "cannot compare the features of the nodes");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Fails unless all members have a feature.
pub(crate) async fn require(
    context: &Arc<NodeContext>,
    feature: Feature,
) -> Result<(), RequestError> {
    if context.features.is_agreed(feature) {
        return Ok(());
    }
    let reports = refresh(context).await?;
    if context.features.is_agreed(feature) {
        return Ok(());
    }
    let name = feature.name();
    let obstacles = reports.iter().filter_map(|(node, report)| match report {
        None => Some(format!("node {node} does not respond")),
        Some(report) if report.known.iter().any(|known| known == name) => None,
        Some(_) => Some(format!("node {node} runs an older release")),
    });
    let obstacles = obstacles.collect::<Vec<_>>().join(", ");
    if obstacles.is_empty() {
        return Err(RequestError::retry(
            "this node's list of nodes is not up to date; retry",
        ));
    }
    let text = format!(
        "all store nodes need the feature `{name}`, but {obstacles}; upgrade or remove those nodes"
    );
    Err(RequestError::new(ErrorKind::Conflict, text))
}

/// Refuses a new node that lacks an agreed feature. `known` are its features, separated by commas.
pub(crate) async fn check_new_node(
    context: &Arc<NodeContext>,
    known: &str,
) -> Result<(), RequestError> {
    let is_known = |name: &str| known.split(',').any(|known| known == name);
    if !Feature::ALL.iter().all(|feature| is_known(feature.name())) {
        // Another member may have noticed the agreement first.
        refresh(context).await?;
    }
    let agreed = context.features.names();
    match agreed.iter().find(|name| !is_known(name)) {
        None => Ok(()),
        Some(name) => Err(RequestError::new(
            ErrorKind::Conflict,
            format!("the cluster uses the feature `{name}`; upgrade this machine before it joins"),
        )),
    }
}

/// Answers a request for this node's features.
pub(crate) fn describe(context: &NodeContext) -> Result<response::Op, RequestError> {
    Ok(response::Op::Features(Features {
        known: Feature::all_names(),
        agreed: context.features.names(),
        next_node: cluster::load_state(context)?.map_or(0, |state| state.next_node.0),
    }))
}

/// Asks all other members, and saves the features that turn out to be agreed.
async fn refresh(context: &Arc<NodeContext>) -> Result<Vec<Report>, RequestError> {
    let next_node = cluster::load_state(context)?.map(|state| state.next_node);
    let mut queries = JoinSet::new();
    for (node, _) in cluster::list_others(context)? {
        let context = context.clone();
        queries.spawn(async move { (node, ask_node(&context, node).await) });
    }
    let mut reports = queries.join_all().await;
    reports.sort_by_key(|(node, _)| *node);
    let agreed = find_agreed(&list_wanted(context), next_node, &reports);
    let save = move |context: &NodeContext| {
        let saved = context.features.add(agreed);
        saved.map_err(|e| RequestError::new(ErrorKind::Failed, e.to_string()))
    };
    context.run_blocking(save).await?;
    Ok(reports)
}

async fn ask_node(context: &NodeContext, node: NodeId) -> Option<Features> {
    let op = request::Op::Features(FeaturesRequest {});
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, context.client.call_node(node, op));
    match answer.await.ok()? {
        Ok(response::Op::Features(features)) => Some(features),
        Err(e) if e.kind() == ErrorKind::Invalid => Some(Features::default()),
        _ => None,
    }
}

/// Returns the `wanted` features that all members have, and those of this release that a member
/// knows to be agreed. `next_node` is from this node's list of nodes, if it has one.
fn find_agreed(wanted: &[Feature], next_node: Option<NodeId>, reports: &[Report]) -> Vec<String> {
    let answers = || reports.iter().filter_map(|(_, report)| report.as_ref());
    // A newer list may have a member that was not asked.
    let has_all_answers = answers().count() == reports.len()
        && next_node.is_some_and(|next| answers().all(|report| report.next_node <= next.0));
    let mut names = Feature::all_names();
    names.retain(|name| {
        let is_wanted = wanted.iter().any(|feature| feature.name() == name);
        answers().any(|report| report.agreed.contains(name))
            || (is_wanted && has_all_answers && answers().all(|report| report.known.contains(name)))
    });
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_is_agreed_only_if_every_member_has_it() {
        let all = Feature::all_names();
        let new = Features {
            known: all.clone(),
            agreed: Vec::new(),
            next_node: 4,
        };
        let agreed_with = |third: Option<Features>| {
            let reports = [(NodeId(2), Some(new.clone())), (NodeId(3), third)];
            find_agreed(Feature::ALL, Some(NodeId(4)), &reports)
        };
        assert_eq!(agreed_with(Some(new.clone())), all);
        assert!(agreed_with(Some(Features::default())).is_empty());
        assert!(agreed_with(None).is_empty());
        let knows_more_nodes = Features {
            next_node: 5,
            ..new.clone()
        };
        assert!(agreed_with(Some(knows_more_nodes)).is_empty());
        assert!(find_agreed(Feature::ALL, None, &[]).is_empty());
        assert_eq!(
            find_agreed(&[Feature::Rows], Some(NodeId(2)), &[]),
            ["rows"]
        );

        let witness = Features {
            agreed: all.clone(),
            ..new.clone()
        };
        let reports = [(NodeId(2), Some(witness)), (NodeId(3), None)];
        assert_eq!(find_agreed(&[], None, &reports), all);
    }
}
