//! A survey of all store nodes and issued certificates. The leader of the meta group makes one for
//! all hosts; a host makes its own for `tidepool status`, and if no leader answers.

use std::time::{Duration, UNIX_EPOCH};

use tidepool_proto::api::certificates::{CertificateInfo, CertificateState};
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::store::{BrokenSandbox, UpkeepReport, UpkeepStatus};
use tidepool_proto::certificates::SPOT_TOKEN_NAME;
use tidepool_proto::cluster::{NodeState, Topology};
use tidepool_proto::features::describe_release;
use tidepool_proto::hosts::{Host, HostState};
use tidepool_proto::{DomainId, SandboxId};
pub use tidepool_store_state_machine::agreed_time::TOLERANCE_MS;
use tokio::time::timeout;

use super::certificates::list_certificates;
use super::redundancy::describe_dangers;
use crate::client::Client;
use crate::futures::BoxFuture;

/// The limit of each question. A store without a majority must not delay the news of that.
const TIME_LIMIT: Duration = Duration::from_secs(3);
pub const UPGRADE_REMEDY: &str = "finish the upgrade: store nodes first, then the hosts";
pub const CLOCK_REMEDY: &str = "synchronise that machine's clock, for example with NTP";

/// The state of a store. Parts that did not answer in time are missing.
#[derive(Debug, Clone, Default)]
pub struct StoreSurvey {
    /// Absent if no node has sent a report.
    pub upkeep: Option<UpkeepStatus>,
    conditions: Vec<Condition>,
    expiring: Vec<CertificateInfo>,
    broken: Vec<BrokenSandbox>,
}

impl StoreSurvey {
    /// Lists the conditions that concern a domain.
    pub fn list_conditions(&self, domain: &DomainId, with_operators: bool) -> Vec<Condition> {
        let is_shown = |c: &&CertificateInfo| {
            c.domain == domain.as_str() || (with_operators && c.domain.is_empty())
        };
        let expiring = self.expiring.iter().filter(is_shown).map(describe_expiry);
        let broken = self.broken.iter().filter(|s| s.domain == *domain);
        let own = expiring.chain(broken.map(describe_broken));
        self.conditions.iter().cloned().chain(own).collect()
    }

    /// Lists the sandboxes of a domain whose newest checkpoint lacks chunks.
    pub fn list_broken_heads(&self, domain: &DomainId) -> Vec<SandboxId> {
        let own = self.broken.iter().filter(|s| s.domain == *domain);
        own.filter(|s| s.has_broken_head).map(|s| s.id).collect()
    }
}

/// Returns a condition if the wall clock of a machine is far from the store's agreed time.
pub fn describe_wrong_clock(machine: &str, wall_ms: u64, agreed_ms: u64) -> Option<Condition> {
    let minutes = (wall_ms.abs_diff(agreed_ms) + 30_000) / 60_000;
    let (count, unit) = match minutes {
        ..120 => (minutes, "minutes"),
        120..2880 => ((minutes + 30) / 60, "hours"),
        _ => ((minutes + 720) / 1440, "days"),
    };
    let side = if wall_ms > agreed_ms {
        "ahead of"
    } else {
        "behind"
    };
    (wall_ms.abs_diff(agreed_ms) > TOLERANCE_MS).then(|| {
        let message = format!("the clock of {machine} is {count} {unit} {side} the store's time");
        ConditionKind::ClockWrong.raise(machine, message, CLOCK_REMEDY)
    })
}

/// Asks every node. It ends within seconds, whichever nodes respond.
pub fn survey_store(store: &Client) -> BoxFuture<'_, StoreSurvey> {
    Box::pin(async move {
        let certificates = timeout(TIME_LIMIT, list_certificates(store));
        let (mut survey, certificates) = tokio::join!(survey_nodes(store), certificates);
        survey.expiring = certificates.ok().and_then(Result::ok).unwrap_or_default();
        survey.expiring.retain(needs_successor);
        survey
    })
}

async fn survey_nodes(store: &Client) -> StoreSurvey {
    let Ok(Ok(topology)) = timeout(TIME_LIMIT, store.topology()).await else {
        return StoreSurvey::default();
    };
    let upkeep = timeout(TIME_LIMIT, store.survey_upkeep());
    let (upkeep, mut conditions) = tokio::join!(upkeep, find_dangers(store, &topology));
    let report: Option<UpkeepReport> = upkeep.ok().and_then(Result::ok).flatten();
    let unreported = describe_unreported(&topology, report.as_ref(), &conditions);
    conditions.extend(unreported);
    let own = describe_release();
    let reported = report.iter().flat_map(|report| report.releases.clone());
    for (node, release) in reported.filter(|(_, of)| *of != own) {
        let subject = format!("store node {node}");
        let message = format!("{subject} runs {release}, and another machine runs {own}");
        conditions.push(ConditionKind::MixedVersions.raise(subject, message, UPGRADE_REMEDY));
    }
    conditions.extend(report.iter().flat_map(|report| report.conditions.clone()));
    StoreSurvey {
        broken: report.iter().flat_map(|r| r.broken.clone()).collect(),
        upkeep: report.map(|report| report.status),
        conditions,
        expiring: Vec::new(),
    }
}

/// Describes the nodes that have sent no report, unless `known` has a condition for them.
fn describe_unreported(
    topology: &Topology,
    report: Option<&UpkeepReport>,
    known: &[Condition],
) -> Vec<Condition> {
    let describe = |id: u64| {
        let subject = format!("store node {id}");
        let is_known = report.is_some_and(|report| report.releases.contains_key(&id))
            || known.iter().any(|condition| condition.subject == subject);
        let message = format!("{subject} sends no report, so its disk and its data are unknown");
        let remedy = "if that lasts, read the node's log";
        (!is_known).then(|| ConditionKind::UpkeepFailing.raise(subject, message, remedy))
    };
    let nodes = topology.nodes.iter();
    let members = nodes.filter(|node| node.state != NodeState::Removed.code());
    members.filter_map(|node| describe(node.id)).collect()
}

async fn find_dangers(store: &Client, topology: &Topology) -> Vec<Condition> {
    if topology.nodes.len() < 2 {
        return Vec::new();
    }
    let copies = timeout(TIME_LIMIT, store.count_copies());
    let (silent, copies) = tokio::join!(store.find_silent_nodes(topology), copies);
    describe_dangers(topology, &silent, copies.ok().and_then(Result::ok))
}

fn describe_broken(sandbox: &BrokenSandbox) -> Condition {
    let (name, count) = (&sandbox.name, sandbox.checkpoints);
    if sandbox.has_broken_head {
        return ConditionKind::CheckpointBroken.raise(
            name,
            format!("the newest checkpoint of sandbox {name} lacks chunks and cannot be restored"),
            format!(
                "if the sandbox runs, its host takes a whole one; otherwise `tidepool restore \
                 {name} --salvage` brings back the files that remain"
            ),
        );
    }
    let turns: Vec<String> = sandbox.turns.iter().map(|t| format!("@{t}")).collect();
    ConditionKind::HistoryBroken.raise(
        name,
        format!("older checkpoints of sandbox {name} ({count}) lack chunks and cannot be restored"),
        format!("run `tidepool checkpoint rm {name} {}`", turns.join(" ")),
    )
}

/// An expired token of spot hosts still counts, since an autoscaling group may go on using it.
fn needs_successor(c: &CertificateInfo) -> bool {
    c.state == CertificateState::Expiring
        || (c.state == CertificateState::Expired && c.name == SPOT_TOKEN_NAME)
}

fn describe_expiry(c: &CertificateInfo) -> Condition {
    let (serial, end) = (c.serial.short(), format_time(c.expires_ms));
    let verb = match c.state {
        CertificateState::Expired => "expired",
        _ => "expires",
    };
    let remedy = match c.name == SPOT_TOKEN_NAME {
        true => "give the spot hosts a token of `host invite --spot`, then revoke this one",
        false => "issue a new one, then revoke this one",
    };
    ConditionKind::CertificateExpiring.raise(
        &c.name,
        format!(
            "the {} certificate {serial} of {:?} {verb} at {end}",
            c.role, c.name
        ),
        remedy,
    )
}

/// Returns a condition for each lost host.
pub fn describe_lost_hosts(hosts: &[Host]) -> Vec<Condition> {
    let lost = hosts.iter().filter(|h| h.state == HostState::Lost.code());
    let describe = |Host { name, .. }: &Host| {
        ConditionKind::HostLost.raise(
            name,
            format!("host {name} is lost"),
            format!("start it again, or run `tidepool host replace {name}`"),
        )
    };
    lost.map(describe).collect()
}

/// Formats a time for the message of a condition.
pub fn format_time(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

#[cfg(test)]
mod tests {
    use tidepool_proto::cluster::NodeInfo;

    use super::*;

    #[test]
    fn node_that_responds_without_a_report_is_a_condition() {
        let node = |id| NodeInfo {
            id,
            state: NodeState::Active.code(),
            ..NodeInfo::default()
        };
        let mut topology = Topology {
            nodes: (1..=5).map(node).collect(),
            ..Topology::default()
        };
        topology.nodes[4].state = NodeState::Removed.code();
        let report = UpkeepReport {
            releases: [(1, describe_release())].into(),
            ..UpkeepReport::default()
        };
        let silent = [ConditionKind::NodeSilent.raise("store node 2", "", "")];
        let found = describe_unreported(&topology, Some(&report), &silent);
        let subjects: Vec<_> = found.iter().map(|found| &found.subject).collect();
        assert_eq!(subjects, ["store node 3", "store node 4"]);
    }
}
