//! Evacuates a spot host when its cloud announces that it takes the machine away, and before its
//! token ends. `daemon/startup.rs` starts the watch. See `docs/design/107-spot-hosts.md`.

mod documents;
mod inherited_drain;
mod metadata;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::certificates::Validity;
use tidepool_proto::hosts::{Assignment, HostState};
use tokio_util::task::AbortOnDropHandle;

use self::metadata::MetadataService;
use crate::clock::now_ms;
use crate::cluster::evacuation::{change_own_state, keep_leaving};
use crate::config::SpotCloud;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::membership::spot_token::SpotToken;
use crate::state::boot::read_boot_id;
use crate::state::synced_file::write_synced;

const INTERVAL: Duration = Duration::from_secs(1);
/// A metadata service fails now and then, so only a series of failures is a condition.
const TOLERATED_FAILURES: u32 = 3;
/// Exists in the state directory while a notice is the cause of this host's drain. It has the id of
/// the boot.
const MARKER_FILE: &str = "noticed";
/// The end of a spot host's token counts as a notice of so much time.
const TOKEN_NOTICE_MS: u64 = 120_000;

/// Returns the time that is left to a token whose end is near. It gets at least half of its life.
fn find_token_notice(token: &Validity, now_ms: u64) -> Option<Duration> {
    let left_ms = token.expires_ms.saturating_sub(now_ms);
    let life_ms = token.expires_ms.saturating_sub(token.issued_ms);
    (left_ms <= TOKEN_NOTICE_MS.min(life_ms / 2)).then(|| Duration::from_millis(left_ms))
}

/// A notice that comes during another one counts if its end is clearly earlier.
fn is_new_notice(end: Instant, known_end: Option<Instant>) -> bool {
    known_end.is_none_or(|known| end + 3 * INTERVAL < known)
}

/// Without the marker, a drain of this host is an operator's, and outlasts any notice.
pub(crate) fn remove_marker(host: &Host) -> Result<()> {
    match std::fs::remove_file(host.state.root().join(MARKER_FILE)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.context("removing the note of a cloud's notice"),
    }
}

pub(crate) struct NoticeWatch {
    host: Arc<Host>,
    marker: PathBuf,
    token: Option<Validity>,
    /// The number of rounds that have failed in a row, and the last error.
    failures: Mutex<(u32, String)>,
}

impl NoticeWatch {
    /// Begins to watch, if the options name a cloud or a token, or if a notice's drain lasts.
    pub(crate) fn start(host: &Arc<Host>) -> Result<Option<Arc<Self>>> {
        let cloud = host.config.spot.unwrap_or(SpotCloud::Unwatched);
        let marker = host.state.root().join(MARKER_FILE);
        let token = match (host.config.join.as_deref()).filter(|text| SpotToken::has_prefix(text)) {
            Some(text) => Some(SpotToken::decode(text)?.read_facts()?.validity),
            None => None,
        };
        let has_work = cloud != SpotCloud::Unwatched || token.is_some() || marker.exists();
        if !has_work || host.membership.is_none() {
            return Ok(None);
        }
        let service = MetadataService::new(cloud, host.config.spot_metadata)?;
        let watch = Arc::new(Self {
            host: host.clone(),
            marker,
            token,
            failures: Mutex::default(),
        });
        tasks::spawn(watch.clone().run(service));
        if !host.config.no_sandboxes {
            tasks::spawn(inherited_drain::run(host.clone()));
        }
        Ok(Some(watch))
    }

    pub(crate) fn describe_failure(&self) -> Option<String> {
        let (count, last) = &*self.failures.lock();
        (*count > TOLERATED_FAILURES).then(|| last.clone())
    }

    async fn run(self: Arc<Self>, mut service: MetadataService) {
        let mut evacuation = None;
        while !self.host.launcher.is_closed() {
            let followed = self.follow_notice(&mut service, &mut evacuation).await;
            {
                let mut failures = self.failures.lock();
                *failures = match followed {
                    Ok(()) => (0, String::new()),
                    Err(e) => (failures.0.saturating_add(1), e.message),
                };
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn follow_notice(
        &self,
        service: &mut MetadataService,
        evacuation: &mut Option<(Instant, AbortOnDropHandle<()>)>,
    ) -> Result<()> {
        let marked_boot = std::fs::read_to_string(&self.marker).ok();
        if marked_boot.is_some_and(|boot| boot != read_boot_id().unwrap_or_default()) {
            self.end_drain("its machine has started again").await?;
        }
        let mut notice = service.read_notice().await;
        let of_token = (self.token.as_ref()).and_then(|token| find_token_notice(token, now_ms()));
        let cause = match (of_token, &notice) {
            (Some(left), Ok(None) | Err(_)) => {
                notice = Ok(Some(left));
                "its token ends"
            }
            (Some(left), Ok(Some(time))) if left < *time => {
                notice = Ok(Some(left));
                "its token ends"
            }
            _ => "its cloud takes the machine away",
        };
        let (known_end, now) = (evacuation.as_ref().map(|(end, _)| *end), Instant::now());
        match &notice {
            Ok(Some(time)) if is_new_notice(now + *time, known_end) => {
                tracing::warn!(seconds = time.as_secs(), cause, "this host has to leave");
                *evacuation = Some((now + *time, self.evacuate(*time)));
            }
            Ok(None) => *evacuation = None,
            // A service that fails has withdrawn no notice.
            _ => {}
        }
        if evacuation.is_some() {
            self.keep_draining(cause).await?;
            if notice.is_ok() && self.is_evacuated()? {
                service.approve_notice().await?;
            }
        } else if notice.is_ok() && self.marker.exists() {
            self.end_drain("its cloud has no notice any more").await?;
        }
        notice.map(drop)
    }

    /// Returns whether this host has no sandbox, and can get none.
    fn is_evacuated(&self) -> Result<bool> {
        let membership = self.host.require_membership()?;
        let is_wanted = |_, assignment: &Assignment| assignment.wanted.then_some(());
        Ok(membership.has_lease()
            && membership.moves.is_draining()
            && membership.select_assignments(is_wanted).is_empty()
            && self.host.sandboxes.list_living().is_empty())
    }

    fn evacuate(&self, time: Duration) -> AbortOnDropHandle<()> {
        let host = self.host.clone();
        AbortOnDropHandle::new(tasks::spawn(async move {
            if let Some(membership) = &host.membership {
                keep_leaving(&host, membership, time).await;
            }
        }))
    }

    /// Leaves an operator's drain unmarked, so that it outlasts the notice.
    async fn keep_draining(&self, cause: &str) -> Result<()> {
        let membership = self.host.require_membership()?;
        if membership.moves.is_draining() {
            return Ok(());
        }
        // This host learns of a drain only with its next lease.
        let hosts = self.host.store.client.hosts().await?;
        let own = hosts.iter().find(|host| host.id == membership.id().0[..]);
        if own.is_some_and(|own| own.state == HostState::Draining.code()) {
            membership.request_renewal();
            return Ok(());
        }
        let boot = read_boot_id().unwrap_or_default();
        // A full disk must not keep the sandboxes here.
        let marked = write_synced(&self.marker, boot.as_bytes(), 0o600);
        change_own_state(&self.host, HostState::Draining, cause).await?;
        marked
    }

    async fn end_drain(&self, cause: &str) -> Result<()> {
        change_own_state(&self.host, HostState::Active, cause).await?;
        remove_marker(&self.host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shorter_notice_replaces_another() {
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let judged = [30, 899, 1000].map(|end| is_new_notice(at(end), Some(at(900))));
        assert_eq!(judged, [true, false, false]);
        assert!(is_new_notice(at(900), None));
    }

    #[test]
    fn token_gives_notice_two_minutes_before_its_end_and_after_half_of_its_life() {
        let find = |life_s: u64, now_s: u64| {
            let token = Validity {
                issued_ms: 0,
                expires_ms: life_s * 1000,
                renews: false,
            };
            find_token_notice(&token, now_s * 1000).map(|left| left.as_secs())
        };
        assert_eq!(
            [479, 480, 700].map(|now| find(600, now)),
            [None, Some(120), Some(0)]
        );
        assert_eq!([29, 30].map(|now| find(60, now)), [None, Some(30)]);
    }
}
