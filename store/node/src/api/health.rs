//! The conditions of a whole cluster, on the leader of the meta group. Each host sends its own and
//! gets all others, so no host asks every machine. See `docs/design/79-conditions.md`.
//!
//! Everything here lies in memory. A new leader has it again after the hosts' next reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::api::health::{
    Condition, ConditionKind, FleetCapacity, FleetHealth, HostReport, condense_conditions,
};
use tidepool_proto::events::ExchangeHealth;
use tidepool_proto::features::describe_release;
use tidepool_proto::hosts::{Assignment, Host, HostState};
use tidepool_proto::wire::{array, response};
use tidepool_proto::{DomainId, GroupId, HostId, SandboxId};
use tidepool_store_client::Client;
use tidepool_store_client::operator::health::{
    StoreSurvey, UPGRADE_REMEDY, describe_lost_hosts, survey_store,
};
use tidepool_store_state_machine::capacity::{LoadedHost, describe_unmatched, sum_capacity};
use tidepool_store_state_machine::hosts::{NO_HOST, host_state, read_id};
use tidepool_store_state_machine::{DomainScope, write_domain};

use super::{OperationResult, choose_domain};
use crate::context::NodeContext;
use crate::membership::host_records::{list_assignments, load_hosts};
use crate::request_error::RequestError;

const MAX_REPORT_BYTES: usize = 256 << 10;
/// The most reports of one domain.
const MAX_REPORTS: usize = 2048;
/// Hosts report every 5 s.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);
/// An older survey is still used, and a new one begins.
const FRESH_SURVEY: Duration = Duration::from_secs(2);
/// A request waits for the successor of an older survey.
const USABLE_SURVEY: Duration = Duration::from_secs(15);
/// The records of a domain's hosts and sandboxes are read at most this often.
const FRESH_RECORDS: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct HealthBoard {
    domains: Mutex<BTreeMap<DomainId, Arc<Mutex<DomainBoard>>>>,
    survey: Mutex<Option<(Instant, Arc<StoreSurvey>)>>,
    /// Held during a survey.
    surveying: Arc<tokio::sync::Mutex<()>>,
}

/// The knowledge about the hosts of one domain.
#[derive(Default)]
struct DomainBoard {
    reports: BTreeMap<HostId, (Instant, HostReport)>,
    /// The time at which the fields below were read.
    read_at: Option<Instant>,
    hosts: Vec<Host>,
    conditions: Vec<Condition>,
    capacity: Option<FleetCapacity>,
}

impl HealthBoard {
    pub(super) async fn exchange_health(
        self: &Arc<Self>,
        context: &Arc<NodeContext>,
        scope: DomainScope,
        r: ExchangeHealth,
    ) -> OperationResult {
        let domain = choose_domain(&scope, &r.domain)?;
        let host = HostId(array(&r.host, "a host id has 16 bytes")?);
        if r.report.len() > MAX_REPORT_BYTES {
            return Err(RequestError::invalid("a report has at most 256 KiB"));
        }
        let report: HostReport = serde_json::from_slice(&r.report)
            .map_err(|e| RequestError::invalid(format!("invalid report of a host: {e}")))?;
        let board = (self.domains.lock().entry(domain.clone()).or_default()).clone();
        let own_domain = domain.clone();
        let exchange = move |context: &NodeContext| {
            let mut board = board.lock();
            board.accept_report(host, report);
            board.refresh(context, &own_domain)?;
            Ok(board.describe_for(host))
        };
        let mut health = context.read_group(GroupId::META, exchange).await?;
        let survey = self.find_survey(&context.client).await;
        let conditions = survey.list_conditions(&domain, scope == DomainScope::All);
        health.store = condense_conditions(conditions);
        health.broken_heads = survey.list_broken_heads(&domain);
        let json = serde_json::to_vec(&health).expect("conditions have only text keys");
        Ok(response::Op::Record(json.into()))
    }

    fn find_younger_survey(&self, age: Duration) -> Option<Arc<StoreSurvey>> {
        let (made_at, survey) = self.survey.lock().clone()?;
        (made_at.elapsed() < age).then_some(survey)
    }

    /// Returns a recent survey. A silent node makes one slow, so requests rarely wait for it.
    async fn find_survey(self: &Arc<Self>, client: &Client) -> Arc<StoreSurvey> {
        if self.find_younger_survey(FRESH_SURVEY).is_none()
            && let Ok(surveying) = self.surveying.clone().try_lock_owned()
        {
            let (board, client) = (self.clone(), client.clone());
            tasks::spawn(async move {
                let survey = Arc::new(survey_store(&client).await);
                *board.survey.lock() = Some((Instant::now(), survey));
                drop(surveying);
            });
        }
        if let Some(survey) = self.find_younger_survey(USABLE_SURVEY) {
            return survey;
        }
        drop(self.surveying.lock().await);
        self.find_younger_survey(USABLE_SURVEY).unwrap_or_default()
    }
}

impl DomainBoard {
    fn accept_report(&mut self, host: HostId, report: HostReport) {
        (self.reports).retain(|_, (at, _)| at.elapsed() < REPORT_LIFETIME);
        if self.reports.len() < MAX_REPORTS || self.reports.contains_key(&host) {
            self.reports.insert(host, (Instant::now(), report));
        }
    }

    /// Reads the domain's hosts and the sandboxes without a living one, unless that was just done.
    fn refresh(&mut self, context: &NodeContext, domain: &DomainId) -> Result<(), RequestError> {
        if self.read_at.is_some_and(|at| at.elapsed() < FRESH_RECORDS) {
            return Ok(());
        }
        let domain = write_domain(domain);
        let mut hosts = load_hosts(context)?;
        hosts.retain(|host| host.domain == domain);
        let (living, gone): (Vec<&Host>, Vec<&Host>) =
            (hosts.iter()).partition(|host| host_state(Some(host)).has_lease());
        let mut conditions = describe_lost_hosts(&hosts);
        let gone = gone.into_iter().filter_map(|host| read_id(&host.id));
        let (mut seen, mut homeless) = (BTreeSet::new(), 0);
        for holder in gone.chain([NO_HOST]) {
            let mut displaced = list_assignments(context, holder)?;
            displaced.retain(|a| a.domain == domain && seen.insert(a.sandbox.clone()));
            // A further host would not help a sandbox that hosts have failed to restore.
            let is_refused = |a: &Assignment| a.holder.is_empty() && !a.refused_by.is_empty();
            let needs_host = |a: &&Assignment| a.wanted && !is_refused(a);
            homeless += displaced.iter().filter(needs_host).count();
            conditions.extend(
                displaced
                    .iter()
                    .filter_map(|a| describe_stranded(a, &hosts)),
            );
        }
        let loaded = add_loads(context, &living);
        let refused = (self.reports.values()).flat_map(|(_, report)| &report.refused_tickets);
        let refused = BTreeSet::from_iter(refused).len();
        // A sum without some hosts would make an autoscaler end machines.
        self.capacity = (loaded.as_ref()).map(|loaded| sum_capacity(loaded, homeless, refused));
        conditions.extend(loaded.iter().flat_map(|loaded| describe_unmatched(loaded)));
        conditions.extend(self.find_other_releases());
        conditions.extend(self.find_open_ranges());
        self.conditions = condense_conditions(conditions);
        (self.hosts, self.read_at) = (hosts, Some(Instant::now()));
        Ok(())
    }

    fn find_other_releases(&self) -> Vec<Condition> {
        let own = describe_release();
        let describe = |HostReport { name, release, .. }: &HostReport| {
            let message = format!("host {name} runs {release}, and the store runs {own}");
            ConditionKind::MixedVersions.raise(name, message, UPGRADE_REMEDY)
        };
        let reports = self.reports.values().map(|(_, report)| report);
        let others = reports.filter(|report| report.release != own);
        others.map(describe).collect()
    }

    /// A sandbox that moves to such a host would reach a network that was closed to it.
    fn find_open_ranges(&self) -> Vec<Condition> {
        let reports = || self.reports.values().map(|(_, report)| report);
        let all = BTreeSet::from_iter(reports().flat_map(|report| &report.private_ranges));
        let describe = |report: &HostReport| {
            let own = BTreeSet::from_iter(&report.private_ranges);
            let (name, open) = (&report.name, all.difference(&own).next()?);
            let message = format!("host {name} lacks the private range {open:.20} of other hosts");
            let remedy =
                "its sandboxes may reach that range; give all hosts the same `private-range`";
            Some(ConditionKind::HostDegraded.raise(name, message, remedy))
        };
        reports().filter_map(describe).collect()
    }

    fn describe_for(&self, asking: HostId) -> FleetHealth {
        let others = self.reports.iter().filter(|(id, _)| **id != asking);
        let reported = others.flat_map(|(_, (_, report))| &report.conditions);
        let mut health = FleetHealth {
            fleet: condense_conditions(self.conditions.iter().chain(reported).cloned()),
            capacity: self.capacity,
            ..FleetHealth::default()
        };
        for host in &self.hosts {
            let state = host_state(Some(host));
            *health.hosts.entry(state.name().to_owned()).or_default() += 1;
            health.is_draining |= host.id == asking.0[..] && state == HostState::Draining;
        }
        health
    }
}

/// Returns `None` while this leader has yet to hear the load of a host.
fn add_loads<'a>(context: &NodeContext, living: &[&'a Host]) -> Option<Vec<LoadedHost<'a>>> {
    let (leases, now) = (context.leases.lock(), context.clock.now());
    let add = |host: &&'a Host| {
        let load = leases.loads.find_report(read_id(&host.id)?, now)?;
        Some((*host, load.clone()))
    };
    living.iter().map(add).collect()
}

/// Returns a condition if a sandbox should run, and no host is left that could try it.
fn describe_stranded(assignment: &Assignment, hosts: &[Host]) -> Option<Condition> {
    let last = match assignment.holder.is_empty() {
        true => &assignment.origin,
        false => &assignment.holder,
    };
    let origin = hosts.iter().find(|host| host.id == *last);
    let may_try = |host: &Host| {
        host_state(Some(host)) == HostState::Active
            && !host.is_only_for_requests()
            && assignment.fits(host, origin)
            && !assignment.refusals().any(|id| id == host.id)
    };
    if !assignment.wanted || hosts.iter().any(may_try) {
        return None;
    }
    let id = SandboxId(assignment.sandbox.as_ref().try_into().ok()?).short();
    let (why, remedy) = if assignment.refused_by.is_empty() {
        let remedy = match assignment.needs.as_slice() {
            [] => "start or add a host".to_owned(),
            needs => format!(
                "start or add a host with the features {:.200}",
                needs.join(", ")
            ),
        };
        ("no active host fits it", remedy)
    } else {
        let remedy = format!(
            "`tidepool sandbox show {id}` tells why; if its checkpoint is the cause, `tidepool \
             rollback {id}` takes it back to an older one"
        );
        ("no host can restore it", remedy)
    };
    let message = format!("sandbox {id} runs nowhere: {why}");
    Some(ConditionKind::SandboxStranded.raise(id, message, remedy))
}
