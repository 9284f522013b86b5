//! Counts the copies of the store's data from the views of its nodes. `Client::count_copies` calls
//! it. Three copies promise that any one node may be lost.

use std::collections::BTreeMap;

use tidepool_proto::cluster::{GroupInfo, Topology};

/// Returns the lowest number of copies among so many `groups`, or 0 if no view leads one of them.
pub(super) fn count_fewest_copies(views: &[Topology], groups: usize) -> usize {
    // Only the leader of a group knows its members for sure.
    let led = views.iter().flat_map(|view| {
        let groups = view.groups.iter();
        groups.filter(|g| g.here && g.leader == view.node)
    });
    let copies: BTreeMap<u32, usize> = led.map(|g| (g.group, count_copies(g, views))).collect();
    let has_all = copies.len() >= groups;
    copies.into_values().min().filter(|_| has_all).unwrap_or(0)
}

/// Counts the voters that answered and know of their vote.
fn count_copies(led: &GroupInfo, views: &[Topology]) -> usize {
    let find_own_view = |node: &u64| {
        let view = views.iter().find(|view| view.node == *node)?;
        let own = view.groups.iter().find(|g| g.group == led.group)?;
        own.voters.contains(node).then_some(own)
    };
    let voters: Vec<&GroupInfo> = led.voters.iter().filter_map(find_own_view).collect();
    // During a change the old voters need a majority of their own, so one of those listed is no
    // help: a group that grows from one to three still stops without its first node.
    let is_changing = voters.iter().any(|own| own.changing);
    voters.len() - usize::from(is_changing && voters.len() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the view of a node on one group, which node 1 leads.
    fn view(node: u64, voters: &[u64], changing: bool) -> Topology {
        let group = GroupInfo {
            leader: 1,
            here: true,
            voters: voters.to_vec(),
            changing,
            ..GroupInfo::default()
        };
        Topology {
            node,
            groups: vec![group],
            ..Topology::default()
        }
    }

    fn settled(node: u64) -> Topology {
        view(node, &[1, 2, 3], false)
    }

    #[test]
    fn silent_voter_is_no_copy_and_a_group_without_a_leader_has_none() {
        let all = [1, 2, 3].map(settled);
        assert_eq!(count_fewest_copies(&all, 1), 3);
        assert_eq!(count_fewest_copies(&all[..2], 1), 2);
        assert_eq!(count_fewest_copies(&all[1..], 1), 0);
        assert_eq!(count_fewest_copies(&all, 2), 0);
    }

    #[test]
    fn growing_group_has_three_copies_once_all_know_the_end_of_the_change() {
        let changing = |node| view(node, &[1, 2, 3], true);
        assert_eq!(count_fewest_copies(&[1, 2, 3].map(changing), 1), 2);
        let told_one = [settled(1), settled(2), changing(3)];
        assert_eq!(count_fewest_copies(&told_one, 1), 2);
        let learner = [settled(1), settled(2), view(3, &[1, 2], false)];
        assert_eq!(count_fewest_copies(&learner, 1), 2);
    }

    #[test]
    fn moving_replica_keeps_three_copies() {
        let views = [1, 2, 3, 4].map(|node| view(node, &[1, 2, 3, 4], true));
        assert_eq!(count_fewest_copies(&views, 1), 3);
    }
}
