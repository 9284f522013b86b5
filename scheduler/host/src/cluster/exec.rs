//! Relays a command to the host that runs its sandbox. In a cluster, the API starts an
//! [`ExecRelay`] for each exec of a client.
//!
//! If the sandbox's host dies while a command runs, the command is sent again under its key to the
//! host that restores the sandbox. If the command was in the last checkpoint, it goes on after a
//! pause. Otherwise it runs anew, and the client gets a second [`ExecEvent::Started`]. The client
//! also gets one if the command goes on with other output than it had printed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_host_client::{Connection, Events, OWNER, WAITED, calls};
use tidepool_proto::api::{ExecEvent, ExecRequest, Incident, Incidents, SandboxState};
use tidepool_proto::exec_output::OutputRelay;
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_scheduler_core::lost_time::judge_restarts;
use tokio::sync::mpsc;

use crate::cluster::held_requests::{
    HeldRequest, SILENCE, guard_detached_command, mask_sandbox, mask_when_running,
    wait_for_departure,
};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::locator::{Location, RemoteSandbox};
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::Membership;
use crate::membership::kept::Kept;
use crate::operations::exec::run_exec;
use crate::operations::owners::check_owner;
use crate::progress::QUEUED_EVENTS;
use crate::sandbox::Sandbox;

/// How long a command waits for a host that can run its sandbox.
const FAILOVER_TIME: Duration = Duration::from_secs(5 * 60);
const RETRY: Duration = Duration::from_millis(20);
/// The host of a sandbox tells the relay of a silent command this often that it has the sandbox.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(750);
/// The [`SILENCE`] before the first response from a kept location, whose host may be long dead.
const SILENCE_OF_KEPT: Duration = Duration::from_millis(200);
/// After a hang, this daemon learns within this time that a client has left meanwhile.
const LEAVING_TIME: Duration = Duration::from_millis(250);

/// A command on its way to its sandbox.
pub(crate) struct ExecRelay {
    host: Arc<Host>,
    sandbox: SandboxRef,
    request: ExecRequest,
    tx: mpsc::Sender<ExecEvent>,
    output: OutputRelay,
    /// The owner that the client knows.
    owner: Option<String>,
    began: Instant,
    has_started: bool,
    /// Whether the result or the client's leaving has yet to count a hang of this daemon.
    counts_hang: bool,
    is_counted_by_client: bool,
    /// `None` if no client waits for the command.
    held: Arc<Mutex<Option<HeldRequest>>>,
    /// The first and the last time at which the command has started from its beginning.
    starts: Option<(Instant, Instant)>,
    /// The other host at which the command has started last, until its result.
    runs_at: Option<std::net::SocketAddr>,
}

/// The outcome of one attempt to run the command. Final errors are returned as `Err` instead.
enum Attempt {
    /// The client has its answer, or is gone.
    Done,
    /// No start of the command was reported. The relay tries again.
    Refused(HostError),
    /// The command started, and then its sandbox moved or its host was lost.
    Lost(HostError),
}

impl ExecRelay {
    pub(crate) fn new(
        host: Arc<Host>,
        sandbox: SandboxRef,
        request: ExecRequest,
        tx: mpsc::Sender<ExecEvent>,
    ) -> Self {
        Self {
            host,
            sandbox,
            request,
            tx,
            output: OutputRelay::default(),
            owner: None,
            began: Instant::now(),
            has_started: false,
            counts_hang: false,
            is_counted_by_client: false,
            held: Arc::default(),
            starts: None,
            runs_at: None,
        }
    }

    pub(crate) fn for_client(self, owner: Option<String>, held: HeldRequest) -> Self {
        Self {
            owner,
            counts_hang: true,
            is_counted_by_client: held.is_counted_by_client,
            held: Arc::new(Mutex::new(Some(held))),
            ..self
        }
    }

    fn measure_wait(&self) -> Duration {
        let held = self.held.lock();
        held.as_ref().map_or(Duration::ZERO, HeldRequest::measure)
    }

    fn end_wait(&self) {
        self.held.lock().iter_mut().for_each(HeldRequest::end);
    }

    fn begin_wait(&self, since: Instant) {
        if let Some(held) = &mut *self.held.lock() {
            held.begin_again(since);
        }
    }

    /// Only the relay knows how long the runs have taken that a failover has discarded.
    fn take_lost_time(&mut self) -> Option<Incident> {
        let (first, last) = self.starts.take()?;
        judge_restarts(
            last - first,
            last.elapsed(),
            self.host.config.limit_lost_time(),
        )
    }

    /// The sandbox's host does not know that this daemon has hung with a result on its way.
    async fn judge_own_hang(&mut self) -> Option<Incident> {
        if !std::mem::take(&mut self.counts_hang) {
            return None;
        }
        let hang = (self.host.hangs).measure_since(self.began, Instant::now());
        let rest = self.began.elapsed().saturating_sub(hang);
        let incident = judge_restarts(hang, rest, self.host.config.limit_lost_time())?;
        let is_counted = self.is_counted_by_client
            && (tokio::time::timeout(LEAVING_TIME, self.tx.closed()).await).is_ok();
        (!is_counted).then_some(incident)
    }

    async fn take_delay(&mut self) -> Option<Incident> {
        let hang = self.judge_own_hang().await;
        self.take_lost_time().or(hang)
    }

    /// Sends events until the command has ended, on whichever host.
    pub(crate) async fn run(mut self) {
        let (tx, held) = (self.tx.clone(), self.held.clone());
        // The relay may wait for the store long after its client has left.
        let end_wait_with_client = async move {
            tx.closed().await;
            drop(held.lock().take());
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = end_wait_with_client => {}
            () = self.follow_command() => {}
        }
        if let Some(incident) = self.take_delay().await {
            mask_when_running(&self.host, &self.sandbox, incident);
        }
        drop(self.held);
        let is_left = self.tx.is_closed();
        drop(self.tx);
        let goes_on = is_left && !self.request.background && !self.request.is_interactive();
        if let Some(addr) = self.runs_at.filter(|_| goes_on) {
            guard_detached_command(&self.host, &self.sandbox, &self.request.key, addr).await;
        }
    }

    async fn follow_command(&mut self) {
        let mut until = Instant::now() + FAILOVER_TIME;
        let last = loop {
            let broken = match self.try_once().await {
                Ok(Attempt::Done) => return,
                Ok(Attempt::Refused(e)) => e,
                Ok(Attempt::Lost(e)) => {
                    until = Instant::now() + FAILOVER_TIME;
                    e
                }
                Err(e) => break e,
            };
            self.begin_wait(Instant::now());
            if self.tx.is_closed() {
                return tracing::debug!(error = %broken, "a client left before its command ended");
            }
            if Instant::now() > until {
                break broken.context("no host answered in time");
            }
            match &self.host.membership {
                Some(membership) => membership.pollers.pause(RETRY).await,
                None => tokio::time::sleep(RETRY).await,
            }
        };
        let error = last.to_api();
        let _ = self.tx.send(ExecEvent::Error { error }).await;
    }

    /// Finds the sandbox and runs the command there.
    async fn try_once(&mut self) -> Result<Attempt> {
        if let Some(attempt) = self.try_kept_location().await? {
            return Ok(attempt);
        }
        let location = match self.host.locator().locate_sandbox(&self.sandbox).await {
            Err(e) if e.kind == ErrorKind::Unavailable => return Ok(Attempt::Refused(e)),
            location => location?,
        };
        let host = self.host.clone();
        match (location, &host.membership) {
            (Location::Here(sandbox), _) => self.run_here(sandbox).await,
            (Location::At(remote), Some(membership)) => {
                self.run_there(membership, &remote, SILENCE).await
            }
            (Location::At(_), None) => Err(HostError::failed("this host is in no cluster")),
            (elsewhere, _) => self.judge_error(elsewhere.describe(&self.sandbox), false),
        }
    }

    /// Runs the command where the last one ran. Returns `None` if the store has to be asked.
    async fn try_kept_location(&mut self) -> Result<Option<Attempt>> {
        let host = self.host.clone();
        let Some(membership) = host.membership.as_ref().filter(|own| own.has_lease()) else {
            return Ok(None);
        };
        let known = host.sandboxes.guess(&self.sandbox).ok();
        let Some(id) = known
            .filter(|s| s.state() == SandboxState::Dead)
            .map(|s| s.id)
        else {
            return Ok(None);
        };
        let Some(addr) = membership.peers.kept.find_location(id) else {
            return Ok(None);
        };
        let remote = RemoteSandbox { id, addr };
        let attempt = self.run_there(membership, &remote, SILENCE_OF_KEPT).await;
        if !matches!(attempt, Ok(Attempt::Done)) {
            membership.peers.kept.drop_location(id);
        }
        match attempt {
            Ok(Attempt::Refused(_)) => Ok(None),
            // Another sandbox may have the name by now, and another host the sandbox.
            Err(e)
                if matches!(e.kind, ErrorKind::NotFound | ErrorKind::Unavailable)
                    && !self.has_started =>
            {
                Ok(None)
            }
            attempt => attempt.map(Some),
        }
    }

    async fn run_here(&mut self, sandbox: Arc<Sandbox>) -> Result<Attempt> {
        if let Some(owner) = &self.owner {
            check_owner(&self.host, &sandbox, owner).await?;
        }
        sandbox.note_loss(&self.host, self.measure_wait());
        let (tx, mut events) = mpsc::channel(QUEUED_EVENTS);
        let (host, request) = (self.host.clone(), self.request.clone());
        tasks::spawn(run_exec(host, sandbox, request, tx));
        let mut started = false;
        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                () = tokio::time::sleep(KEEP_ALIVE) => {
                    // Without a lease, the sandbox stands still, and may go on at another host.
                    match self.host.membership.as_ref().is_none_or(|own| own.has_lease()) {
                        true => self.end_wait(),
                        false => {
                            let renewed = *self.host.last_renewal.lock();
                            self.begin_wait(renewed.unwrap_or(self.began).max(self.began));
                        }
                    }
                    continue;
                }
                () = self.tx.closed() => return Ok(Attempt::Done),
            };
            let error = match event {
                Some(ExecEvent::Error { error }) => error,
                Some(event) => {
                    started |= matches!(event, ExecEvent::Started { .. });
                    self.runs_at = None;
                    if self.pass_on(event).await {
                        return Ok(Attempt::Done);
                    }
                    continue;
                }
                None => return Err(HostError::failed("the command ended without a result")),
            };
            return self.judge_error(error.into(), started);
        }
    }

    async fn run_there(
        &mut self,
        membership: &Membership,
        remote: &RemoteSandbox,
        patience: Duration,
    ) -> Result<Attempt> {
        let call = calls::run_exec(&remote.id.to_string(), &self.request);
        let waited = self.measure_wait().as_millis().to_string();
        let mut headers = vec![(WAITED, waited.as_str())];
        headers.extend(self.owner.as_deref().map(|owner| (OWNER, owner)));
        // A command with input is hung up if its first request loses its connection.
        let may_repeat = !self.request.is_interactive();
        let asking = (membership.peers).ask_and_keep(remote.addr, &call, &headers, may_repeat);
        let response = tokio::select! {
            response = asking => response,
            // A host whose disk hangs may take the request and never respond.
            moved = wait_for_departure(&self.host, remote, patience) => Err(moved),
        };
        let (mut events, connection) = match response {
            // The host does not answer, or has not started the sandbox yet.
            Err(e) if e.kind == ErrorKind::Unavailable => {
                membership.peers.links.check_hope(remote.addr)?;
                return Ok(Attempt::Refused(e));
            }
            events => events?,
        };
        let mut started = false;
        loop {
            let heard_at = Instant::now();
            let departure = async {
                tokio::time::sleep(SILENCE).await;
                self.begin_wait(heard_at);
                wait_for_departure(&self.host, remote, Duration::ZERO).await
            };
            let event = tokio::select! {
                line = events.next_line() => match line.transpose() {
                    None => {
                        self.end_wait();
                        continue;
                    }
                    event => event,
                },
                () = self.tx.closed() => return Ok(Attempt::Done),
                // Treat a sandbox that has left like a broken connection.
                _ = departure => None,
            };
            // The answer from a kept location proves that its sandbox still has the name.
            if matches!(&event, Some(Ok(event)) if !matches!(event, ExecEvent::Error { .. })) {
                self.sandbox.bind(remote.id);
                self.runs_at = Some(remote.addr);
            }
            let error = match event {
                Some(Ok(ExecEvent::Error { error })) => HostError::from(error),
                Some(Ok(event @ ExecEvent::Exit { .. })) => {
                    let kept = membership.peers.kept.clone();
                    kept.keep_location(remote.id, remote.addr);
                    tasks::spawn(keep_connection(kept, remote.addr, events, connection));
                    self.pass_on(event).await;
                    return Ok(Attempt::Done);
                }
                Some(Ok(event)) => {
                    started |= matches!(event, ExecEvent::Started { .. });
                    if self.pass_on(event).await {
                        return Ok(Attempt::Done);
                    }
                    continue;
                }
                // A dead host may have sent half a line.
                Some(Err(_)) | None => {
                    let text = "the connection to the sandbox's host broke";
                    HostError::unavailable(ErrorReason::HostUnavailable, text)
                }
            };
            return self.judge_error(error, started);
        }
    }

    /// Passes an event to the client. Returns whether to stop: it was the last, or nobody listens.
    async fn pass_on(&mut self, event: ExecEvent) -> bool {
        let is_last = matches!(event, ExecEvent::Exit { .. });
        self.has_started |= matches!(event, ExecEvent::Started { .. });
        self.end_wait();
        self.runs_at.take_if(|_| is_last);
        if let ExecEvent::Started {
            replayed, resumed, ..
        } = event
        {
            let first = self.starts.map_or_else(Instant::now, |(first, _)| first);
            self.starts = (!replayed && !resumed).then(|| (first, Instant::now()));
        }
        let mut events = self.output.pass(event);
        if let Some(incident) = self.output.find_second_run()
            && let Some(ExecEvent::Exit { turn, .. }) = events.last_mut()
            && let Some(mask) = self.note_second_run(incident).await
        {
            turn.mask = mask;
        }
        if let Some(ExecEvent::Exit { turn, .. }) = events.last_mut()
            && let Some(incident) = self.take_delay().await
        {
            if mask_sandbox(&self.host, &self.sandbox, incident.clone())
                .await
                .is_err()
            {
                mask_when_running(&self.host, &self.sandbox, incident.clone());
            }
            turn.mask.add_to_mask([&incident]);
            turn.add_incident(incident);
        }
        for new in events {
            let _ = self.tx.send(new).await;
        }
        is_last || self.tx.is_closed()
    }

    /// Logs a second run. If the second run masks, returns the sandbox's new mask.
    async fn note_second_run(&self, incident: Incident) -> Option<Incidents> {
        if incident.masked {
            match mask_sandbox(&self.host, &self.sandbox, incident.clone()).await {
                Ok(mask) => return Some(mask),
                // The client sees that the mask lacks the incident, and can try again.
                Err(error) => tracing::warn!(sandbox = %self.sandbox, %error, "cannot add a mask"),
            }
        }
        let sandbox = self.host.sandboxes.find(&self.sandbox).ok()?;
        (self
            .host
            .events
            .record(sandbox.describe_incident(&incident)))
        .await;
        None
    }

    /// Decides about an error. It is final unless another host, or a later try, can do better.
    fn judge_error(&self, error: HostError, started: bool) -> Result<Attempt> {
        use ErrorReason::{HostUnavailable, Moved, Starting};
        let may_pass = matches!(error.reason, Some(Moved | Starting | HostUnavailable));
        let is_interactive = self.request.is_interactive();
        match (may_pass, started) {
            (false, _) => Err(error),
            // Its input cannot be sent twice.
            (true, true) if is_interactive => Err(error.context("the session was interrupted")),
            (true, true) => Ok(Attempt::Lost(error)),
            (true, false) => Ok(Attempt::Refused(error)),
        }
    }
}

/// Keeps a connection for the next command, once the response to this command has ended.
async fn keep_connection(
    kept: Arc<Kept>,
    addr: std::net::SocketAddr,
    mut events: Events<ExecEvent>,
    mut connection: Connection,
) {
    let is_free = tokio::time::timeout(SILENCE, async {
        events.next_event().await.is_err() && connection.wait_until_free().await
    });
    if is_free.await == Ok(true) {
        kept.keep_connection(addr, connection);
    }
}
