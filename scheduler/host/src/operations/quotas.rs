//! Holds teams to their quotas of sandboxes, CPUs and memory. Every start reserves its part in the
//! store first, and every stop releases it. See `docs/design/82-teams.md`.

use std::time::Duration;

use futures::future::try_join_all;
use tidepool_proto::SandboxId;
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::api::{SandboxLimits, SandboxState};
use tidepool_proto::teams::{find_team, is_visible};
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::quotas::{
    DEFAULT_CPU_MILLIS, Reservation, Reservations, build_reservation, needs_reservations,
};

use crate::clock::now_ms;
use crate::error::Result;
use crate::host::Host;
use crate::host::listing::list_living_everywhere;
use crate::sandbox::Sandbox;
use crate::sandbox::limits::read_limits;
use crate::teams::describe_excess;
use crate::teams::grants::Wishes;
use crate::teams::reservations::{Change, Request};

/// Assignments that are read at the same time.
const LOOKUPS: usize = 32;
/// A store that is away holds up a stop or a failover for so long at most.
const NOTE_TIME: Duration = Duration::from_secs(5);

/// Gives a sandbox a CPU limit if its team has a quota of CPUs.
pub(crate) fn limit_cpus(spec: &mut SandboxSpec, team: &TeamSettings) {
    let default = team
        .cpu_millis
        .map(|quota| quota.min(DEFAULT_CPU_MILLIS.into()) as u32);
    spec.cpu_millis = spec.cpu_millis.or(default);
}

/// Lowers the host's default limit of memory to the quota of a team.
pub(crate) fn fit_default_memory(spec: &mut SandboxSpec, team: &TeamSettings) {
    if let Some(quota) = team.memory_bytes {
        // Whole MiB suit a microVM. A quota that is too small is named by the reservation.
        let fitting = (quota >> 20 << 20).max(spec.min_memory_bytes());
        spec.memory_bytes = spec.memory_bytes.map(|default| default.min(fitting));
    }
}

/// The part that one sandbox or build takes of the quotas of its team.
pub(crate) struct QuotaShare<'a> {
    pub(crate) host: &'a Host,
    /// A full name. Without a team in it, all methods do nothing.
    pub(crate) name: &'a str,
    pub(crate) id: SandboxId,
    pub(crate) spec: &'a SandboxSpec,
    pub(crate) model_at: &'a [String],
}

impl<'a> QuotaShare<'a> {
    pub(crate) fn of(host: &'a Host, sandbox: &'a Sandbox) -> Self {
        let (name, spec) = (&sandbox.record.name, &sandbox.record.spec);
        Self {
            host,
            name,
            id: sandbox.id,
            spec,
            model_at: &sandbox.record.model_at,
        }
    }

    async fn find_quotas(&self) -> Result<Option<(&str, TeamSettings)>> {
        let settings = self.host.teams.find_settings(self.name).await?;
        Ok(find_team(self.name).zip(settings.filter(needs_reservations)))
    }

    fn build_reservation(&self) -> Reservation {
        // `spec` may be from before a resize.
        let known = self.host.sandboxes.get(self.id);
        reserve_limits(
            known.map_or_else(|| read_limits(self.spec), |known| known.settings.limits()),
        )
    }

    /// Fails if the team would exceed a quota, or has lost a grant that the sandbox needs.
    pub(crate) async fn reserve(&self) -> Result<()> {
        let wishes = Wishes {
            spec: self.spec,
            model_at: self.model_at,
            open_servers: &self.host.config.models.model_at,
        };
        self.host.teams.check_grants(self.name, wishes).await?;
        self.add(self.build_reservation()).await
    }

    /// Reserves the new limits of a running sandbox.
    pub(crate) async fn resize(&self, limits: SandboxLimits) -> Result<()> {
        self.add(reserve_limits(limits)).await
    }

    /// Fails if a sandbox with these limits could not start even as the only one of its team.
    pub(crate) async fn check_alone(&self, limits: SandboxLimits) -> Result<()> {
        let Some((team, quotas)) = self.find_quotas().await? else {
            return Ok(());
        };
        let added = Reservations::default().add(self.id, reserve_limits(limits), &quotas);
        added.map_err(|excess| describe_excess(team, excess))
    }

    async fn add(&self, reservation: Reservation) -> Result<()> {
        let Some((team, quotas)) = self.find_quotas().await? else {
            return Ok(());
        };
        let request = Request {
            team,
            quotas: &quotas,
            change: Change::Reserve,
            items: &Reservations([(self.id, reservation)].into()),
        };
        while !self.host.reservations.change(request).await? {
            let mut left = drop_ended(self.host, request).await?;
            let added = left.add(self.id, reservation, &quotas);
            added.map_err(|excess| describe_excess(team, excess))?;
        }
        Ok(())
    }

    /// Counts a sandbox that comes back after a failure. No quota may prevent that.
    pub(crate) async fn insist(&self) {
        self.try_to_note(Change::Insist).await;
    }

    /// The caller must still have the sandbox's assignment: another host may reserve it afterwards.
    pub(crate) async fn release(&self) {
        self.try_to_note(Change::Release).await;
    }

    async fn try_to_note(&self, change: Change) {
        let noted = tokio::time::timeout(NOTE_TIME, async {
            let Some((team, quotas)) = self.find_quotas().await? else {
                return Ok(());
            };
            let request = Request {
                team,
                quotas: &quotas,
                change,
                items: &Reservations([(self.id, self.build_reservation())].into()),
            };
            self.host.reservations.change(request).await.map(drop)
        });
        let noted = noted.await;
        if !matches!(noted, Ok(Ok(()))) {
            tracing::warn!(
                sandbox = self.name,
                ?noted,
                "cannot update a team's reservations"
            );
        }
    }
}

fn reserve_limits(limits: SandboxLimits) -> Reservation {
    build_reservation(limits.cpu_millis, limits.memory_bytes, now_ms())
}

/// Drops the reservations that nobody has released, such as those of killed sandboxes. Returns the
/// others.
async fn drop_ended(host: &Host, refused: Request<'_>) -> Result<Reservations> {
    let mut left = host.reservations.list(refused.team).await?;
    let mut ended = Reservations::default();
    for batch in left.list_old(now_ms()).chunks(LOOKUPS) {
        let found = try_join_all(batch.iter().map(|id| find_ended(host, *id))).await?;
        let ids = found.into_iter().flatten();
        ended
            .0
            .extend(ids.filter_map(|id| left.0.remove_entry(&id)));
    }
    if !ended.0.is_empty() {
        // A reservation that was renewed meanwhile has another time.
        let release = Request {
            change: Change::ReleaseUnchanged,
            items: &ended,
            ..refused
        };
        host.reservations.change(release).await?;
    }
    Ok(left)
}

async fn find_ended(host: &Host, id: SandboxId) -> Result<Option<SandboxId>> {
    let runs_here = host
        .sandboxes
        .get(id)
        .is_some_and(|s| s.state() != SandboxState::Dead);
    Ok((!runs_here && !host.claims.is_wanted(id).await?).then_some(id))
}

/// Asks all hosts for the running sandboxes of a team.
pub(crate) async fn survey_running(host: &Host, team: &str) -> Result<Reservations> {
    let living = list_living_everywhere(host).await?.into_iter();
    let own = living.filter(|sandbox| is_visible(Some(team), &sandbox.name));
    let all = own.map(|s| {
        (
            s.id,
            build_reservation(s.limits.cpu_millis, s.limits.memory_bytes, 0),
        )
    });
    Ok(Reservations(all.collect()))
}

/// Counts the sandboxes that began before a team had its present quotas.
pub(crate) async fn count_anew(host: &Host, team: &str, settings: &TeamSettings) -> Result<()> {
    if !needs_reservations(settings) {
        return host.reservations.clear(team).await;
    }
    let request = Request {
        team,
        quotas: settings,
        change: Change::Insist,
        items: &survey_running(host, team).await?,
    };
    host.reservations.change(request).await.map(drop)
}
