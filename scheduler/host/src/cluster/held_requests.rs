//! Measures how long a request waits for a host that can answer it. The sandbox's host learns of
//! that time with the request, or by a report if the request ends first. `exec.rs`, `forwarding.rs`
//! and the API's middleware use this. See `docs/design/119-lost-time.md`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;
use tidepool_basics::tasks;
use tidepool_host_client::{COUNTS_WAITS, WAITED, calls};
use tidepool_proto::api::{Incident, Incidents};
use tidepool_proto::hosts::LEASE;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::{ErrorKind, ErrorReason};

use crate::cluster::lease_keeper::find_late_renewal;
use crate::context::Report;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::locator::{Location, RemoteSandbox};
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::peers::FORWARDED;
use crate::operations::masks::add_to_mask;
use crate::sandbox::lost_time::ORDINARY_WAIT;
use crate::sandbox::unsaved::DETACHED;

/// After so much silence, the store is asked whether the sandbox is still there.
pub(super) const SILENCE: Duration = Duration::from_millis(1250);
/// The store is then asked again after this pause, since the rest of the wait is lost time too.
const DEPARTURE_POLL: Duration = Duration::from_millis(200);
/// A longer time in a header counts as this.
const LONGEST_WAIT: Duration = Duration::from_secs(24 * 3600);
/// A shorter wait of a request that no host has got fits into the margin of the rule for slack.
const SHORTEST_REPORTED_WAIT: Duration = Duration::from_millis(250);
/// A report waits so long for a host that runs its sandbox.
const MASK_TIME: Duration = Duration::from_secs(3600);
/// One try ends after this, since the sandbox's host may hang.
const TRY_TIME: Duration = Duration::from_secs(10);
const MASK_PAUSE: Duration = Duration::from_millis(250);

/// The time from which a request has waited at this host.
#[derive(Clone, Copy)]
pub(crate) struct Arrival(Instant);

impl Arrival {
    /// Returns the whole wait of a request until now, whatever has held it up.
    pub(crate) fn measure_wait(self, headers: &HeaderMap) -> Duration {
        measure_wait_since(self.0, read_waited(headers))
    }

    pub(crate) fn of(request: &Request) -> Self {
        (request.extensions().get().copied()).unwrap_or_else(|| Self(Instant::now()))
    }
}

fn measure_wait_since(since: Instant, before: Duration) -> Duration {
    since.elapsed().saturating_sub(ORDINARY_WAIT) + before
}

/// The outermost middleware.
pub(crate) async fn note_arrival(mut request: Request) -> Request {
    request.extensions_mut().insert(Arrival(Instant::now()));
    request
}

/// Reads for how long a request has waited before it came here.
pub(crate) fn read_waited(headers: &HeaderMap) -> Duration {
    let ms = headers
        .get(WAITED)
        .and_then(|ms| ms.to_str().ok()?.parse().ok());
    Duration::from_millis(ms.unwrap_or(0)).min(LONGEST_WAIT)
}

/// A client watches only its entry host.
fn is_counted_by_client(headers: &HeaderMap) -> bool {
    headers.contains_key(COUNTS_WAITS) && !headers.contains_key(FORWARDED)
}

/// Middleware that counts a hang of this daemon for each request which may have waited through it.
/// A client that has left meanwhile counts too, since its time limit may have expired.
///
/// A client that counts its waits gets a refusal instead. Only that client knows for how long it has
/// waited, and it may have gone to another host long ago.
pub(crate) async fn count_hang(
    State(host): State<Arc<Host>>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let hang = host.hangs.measure_backlog(Instant::now());
    if hang.is_zero() || !is_awaited(&request) {
        return Ok(next.run(request).await);
    }
    if is_counted_by_client(request.headers()) {
        let text = "this host has stood still, and the request may have waited for that time";
        return Err(HostError::unavailable(ErrorReason::HostUnavailable, text));
    }
    // After a longer hang, the sandbox has left, and the host that has forwarded a request counts.
    let is_stale = request.headers().contains_key(FORWARDED)
        && host.membership.as_ref().is_some_and(|own| !own.has_lease());
    if hang > read_waited(request.headers()) && !is_stale {
        let waited = HeaderValue::from(hang.as_millis() as u64);
        request.headers_mut().insert(WAITED, waited);
    }
    Ok(next.run(request).await)
}

/// A renewal and a look at a sandbox hold no work up.
pub(crate) fn is_awaited(request: &Request) -> bool {
    let below = request.uri().path().rsplit_once("/sandboxes/");
    let action = below.and_then(|(_, rest)| Some(rest.split_once('/')?.1));
    action.is_some_and(|action| action != "renew")
}

/// Dropping it during a wait tells the sandbox of that wait.
pub(crate) struct HeldRequest {
    host: Arc<Host>,
    sandbox: SandboxRef,
    /// The start of the wait here, and the wait before. `None` while a host works on the request.
    held: Option<(Instant, Duration)>,
    pub(super) is_counted_by_client: bool,
}

impl HeldRequest {
    pub(crate) fn begin(
        host: &Arc<Host>,
        sandbox: &SandboxRef,
        arrival: Arrival,
        headers: &HeaderMap,
    ) -> Self {
        Self {
            host: host.clone(),
            sandbox: sandbox.clone(),
            held: Some((arrival.0, read_waited(headers))),
            is_counted_by_client: is_counted_by_client(headers),
        }
    }

    /// Holds a request, unless that request holds no work up.
    pub(crate) fn of(host: &Arc<Host>, sandbox: &SandboxRef, request: &Request) -> Option<Self> {
        is_awaited(request)
            .then(|| Self::begin(host, sandbox, Arrival::of(request), request.headers()))
    }

    pub(crate) fn measure(&self) -> Duration {
        let measure = |(since, before)| measure_wait_since(since, before);
        self.held.map_or(Duration::ZERO, measure)
    }

    /// Returns the part of the wait that the client has counted, because this host was silent.
    fn measure_counted(&self) -> Duration {
        let Some((since, _)) = self.held.filter(|_| self.is_counted_by_client) else {
            return Duration::ZERO;
        };
        let hang = self.host.hangs.measure_since(since, Instant::now());
        let cut_off = find_late_renewal(&self.host).unwrap_or_default();
        // A wait begins with the last word of the sandbox's host, a little before the silence.
        match hang.max(cut_off) {
            silence if silence.is_zero() => silence,
            silence if silence + SILENCE > since.elapsed() => self.measure(),
            silence => silence,
        }
    }

    /// Notes that a host has the request, and counts all further waits itself.
    pub(crate) fn end(&mut self) {
        self.held = None;
    }

    /// Notes that the request has had no such host since `since`.
    pub(crate) fn begin_again(&mut self, since: Instant) {
        self.held.get_or_insert((since, Duration::ZERO));
    }

    /// Ends the wait, and writes its length into the request.
    pub(crate) fn hand_over(&mut self, request: &mut Request) {
        let waited = HeaderValue::from(self.measure().as_millis() as u64);
        request.headers_mut().insert(WAITED, waited);
        request.extensions_mut().insert(Arrival(Instant::now()));
        self.end();
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        let waited = self.measure().saturating_sub(self.measure_counted());
        if waited >= self.host.config.limit_lost_time() {
            let incident = Disturbance::AbandonedRequest(waited).judge();
            mask_when_running(&self.host, &self.sandbox, incident);
        } else if waited >= SHORTEST_REPORTED_WAIT {
            // It may be the last part of a long delay, whose other parts the sandbox's host knows.
            let since = Instant::now();
            let tell = move |host, sandbox| tell_of_wait(host, sandbox, waited + since.elapsed());
            report_when_running(&self.host, &self.sandbox, Report::Wait, tell);
        }
    }
}

/// Adds the last `time` to the lost time of a sandbox, on whichever host runs it.
async fn tell_of_wait(host: Arc<Host>, sandbox: SandboxRef, time: Duration) -> Result<()> {
    let since = Instant::now();
    let location = host.locator().locate_sandbox(&sandbox).await?;
    let time = time + since.elapsed();
    match (location, &host.membership) {
        (Location::Here(sandbox), _) => sandbox.note_loss(&host, time),
        (Location::At(remote), Some(membership)) => {
            let call = calls::show_sandbox(&remote.id.to_string());
            let waited = time.as_millis().to_string();
            let headers = [(WAITED, waited.as_str())];
            let told = (membership.peers).ask_and_keep(remote.addr, &call, &headers, false);
            tokio::select! {
                told = told => drop(told?),
                moved = wait_for_departure(&host, &remote, SILENCE) => return Err(moved),
            }
        }
        (elsewhere, _) => return Err(elsewhere.describe(&sandbox)),
    }
    Ok(())
}

/// Masks a sandbox if its host is lost before it can have noted that a client has left a command.
pub(super) async fn guard_detached_command(
    host: &Arc<Host>,
    sandbox: &SandboxRef,
    key: &str,
    ran_at: SocketAddr,
) {
    let Some(id) = sandbox.id() else { return };
    tokio::time::sleep(LEASE + SILENCE).await;
    let is_still_here = match host.locator().locate_sandbox(sandbox).await {
        Ok(Location::At(remote)) => remote.addr == ran_at,
        Ok(_) => false,
        Err(error) => error.kind != ErrorKind::Unavailable,
    };
    if !is_still_here && !matches!(host.store.find_turn(id, key).await, Ok(Some(_))) {
        let incident = Disturbance::UnsavedChanges { what: DETACHED }.judge();
        mask_when_running(host, sandbox, incident);
    }
}

/// Masks a sandbox in the background, as soon as a host runs it.
pub(crate) fn mask_when_running(host: &Arc<Host>, sandbox: &SandboxRef, incident: Incident) {
    report_when_running(host, sandbox, Report::Mask, move |host, sandbox| {
        let incident = incident.clone();
        async move { mask_sandbox(&host, &sandbox, incident).await.map(drop) }
    });
}

/// Repeats `send` in the background until it succeeds. A report under way stands for later ones.
fn report_when_running<F: Future<Output = Result<()>> + Send>(
    host: &Arc<Host>,
    sandbox: &SandboxRef,
    report: Report,
    send: impl Fn(Arc<Host>, SandboxRef) -> F + Send + 'static,
) {
    // Another sandbox may get the name meanwhile.
    let Some(id) = sandbox.id() else { return };
    if !host.pending_reports.lock().insert((id, report)) {
        return;
    }
    let (host, sandbox, since) = (host.clone(), SandboxRef::from(id), Instant::now());
    tasks::spawn(async move {
        loop {
            let sent = send(host.clone(), sandbox.clone());
            let error = match tokio::time::timeout(TRY_TIME, sent).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => error,
                Err(_) => HostError::new(ErrorKind::Unavailable, "its host does not respond"),
            };
            if error.kind != ErrorKind::Unavailable || since.elapsed() > MASK_TIME {
                tracing::warn!(%sandbox, %error, "cannot report a disturbed request");
                break;
            }
            tokio::time::sleep(MASK_PAUSE).await;
        }
        host.pending_reports.lock().remove(&(id, report));
    });
}

/// Returns whether a report that may mask a sandbox is on its way.
pub(super) fn has_pending_report(host: &Host, sandbox: &SandboxRef) -> bool {
    let pending = host.pending_reports.lock();
    let has = |report| (sandbox.id()).is_some_and(|id| pending.contains(&(id, report)));
    has(Report::Mask) || has(Report::Wait)
}

/// Masks a sandbox on whichever host runs it. Returns its mask.
pub(crate) async fn mask_sandbox(
    host: &Arc<Host>,
    sandbox: &SandboxRef,
    incident: Incident,
) -> Result<Incidents> {
    let location = host.locator().locate_sandbox(sandbox).await?;
    match (location, &host.membership) {
        (Location::Here(sandbox), _) => {
            // A caller that leaves must not cut the turn short.
            let host = host.clone();
            tasks::spawn(async move { add_to_mask(&host, &sandbox, incident).await }).await?
        }
        (Location::At(remote), Some(membership)) => {
            let call = calls::add_to_mask(&remote.id.to_string(), &incident);
            tokio::select! {
                mask = membership.peers.ask(remote.addr, call) => mask,
                moved = wait_for_departure(host, &remote, SILENCE) => Err(moved),
            }
        }
        (elsewhere, _) => Err(elsewhere.describe(sandbox)),
    }
}

/// Waits until a sandbox has left the host at which it was found.
pub(super) async fn wait_for_departure(
    host: &Host,
    remote: &RemoteSandbox,
    patience: Duration,
) -> HostError {
    tokio::time::sleep(patience).await;
    while let Some(membership) = &host.membership
        && !matches!(host.locator().is_still_there(remote).await, Ok(false))
    {
        membership.pollers.pause(DEPARTURE_POLL).await;
    }
    HostError::unavailable(ErrorReason::Moved, "its host did not respond")
}
