//! Keeps this host's lease. `daemon/startup.rs` registers the host and runs the [`LeaseKeeper`].
//!
//! The lease counts from the moment in which its renewal was sent, and ends a little early here, so
//! that sandboxes stand still before anybody may start them elsewhere. A host whose lease was lost
//! registers anew. First it ends the copies that others may run by now; only then it takes the
//! lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::hosts::{LEASE, Lease};
use tidepool_proto::placement::HostLoad;
use tidepool_proto::{ErrorKind, RefusalReason};
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::cluster::reconciler::Reconciler;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::membership::Membership;
use crate::state::disk_probe::DiskProbe;
use crate::state::lease;

/// The host ends its lease this much early, to allow for freezing and for clock drift.
const MARGIN: Duration = Duration::from_millis(500);
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// On a healthy host, the last answered renewal is younger than this.
const OLDEST_RENEWAL: Duration = RENEWAL_INTERVAL.saturating_mul(2);
/// A renewal without an answer is sent again after this, perhaps to another leader.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(800);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A renewal that ends so much later than planned makes the store slow down its failovers.
const LATENESS: Duration = Duration::from_millis(400);
/// The reports tell of a late renewal for this long.
const LATENESS_MEMORY: Duration = Duration::from_secs(1);

/// Returns the age of the last answered renewal, if the next renewal is late.
pub(crate) fn find_late_renewal(host: &Host) -> Option<Duration> {
    let age = host.last_renewal.lock().map(|sent| sent.elapsed());
    age.filter(|age| *age > OLDEST_RENEWAL)
}

pub(crate) struct LeaseKeeper {
    pub(crate) host: Arc<Host>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) disk: DiskProbe,
    /// The end of the last late renewal.
    pub(crate) last_late: Mutex<Option<Instant>>,
}

impl LeaseKeeper {
    /// Registers a host that has just started. Afterwards it has a lease.
    pub(crate) async fn register_first(&self) -> Result<()> {
        // Copies that an earlier daemon left may stay if they have the current assignment.
        for sandbox in self.host.sandboxes.list() {
            let assignment = sandbox.dir.load()?.map_or(0, |local| local.assignment);
            sandbox.note(LifeEvent::Claimed { assignment });
        }
        loop {
            match self.register_host().await {
                // The lease ended during the registration.
                Err(e) if e.kind == ErrorKind::Fenced => {
                    tracing::warn!(error = %e, "registering again");
                }
                registered => return registered,
            }
        }
    }

    /// Keeps the lease as long as the daemon lives.
    pub(crate) async fn run(self, reconciler: Arc<Reconciler>) {
        let (mut has_warned, mut due) = (false, Instant::now());
        loop {
            let began = due.min(Instant::now());
            let renewed = self.renew_or_register().await;
            if began.elapsed() > LATENESS {
                *self.last_late.lock() = Some(Instant::now());
            }
            let pause = match renewed {
                Ok(()) => {
                    if std::mem::take(&mut has_warned) {
                        tracing::info!("the lease is renewed again");
                    }
                    // Even if the list is unchanged: a sandbox may have been busy the last time.
                    reconciler.follow_assignments();
                    RENEWAL_INTERVAL
                }
                Err(e) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            error = %e,
                            "cannot renew the lease; sandboxes will stand still when it ends"
                        );
                    }
                    RETRY_INTERVAL
                }
            };
            due = Instant::now() + pause;
            let _ = tokio::time::timeout(pause, self.membership.wait_for_renewal_request()).await;
        }
    }

    async fn renew_or_register(&self) -> Result<()> {
        self.disk.check()?;
        match tokio::time::timeout(RENEWAL_TIMEOUT, self.renew_lease()).await {
            Ok(Err(e)) if e.kind == ErrorKind::Fenced => {
                tracing::warn!("this host lost its lease, registering again");
                self.register_host().await
            }
            Ok(renewed) => renewed,
            Err(_) => {
                let text = "the store does not answer";
                Err(HostError::new(ErrorKind::Unavailable, text))
            }
        }
    }

    /// Registers this host, ends the copies that it may not run any more, and takes the lease.
    async fn register_host(&self) -> Result<()> {
        let membership = &self.membership;
        membership.forget_list_version();
        let lease = self.register_own_id().await;
        membership.accept_list(lease.context("joining the hosts")?);
        let is_registering = &membership.lease.is_registering;
        is_registering.store(true, Ordering::Release);
        let ended = self.end_foreign_copies().await;
        is_registering.store(false, Ordering::Release);
        if let Err(e) = ended {
            // Take a run id that the store does not know. The next renewal then fails, and the host
            // registers once more.
            membership.begin_run();
            return Err(e);
        }
        self.renew_lease().await
    }

    /// Waits while another machine has a lease under this host's id. If that machine keeps renewing
    /// its lease, this host is a clone, and takes a new id.
    async fn register_own_id(&self) -> Result<Lease> {
        let (client, mut refusals) = (&self.host.store.client, 0);
        loop {
            let refusal = match client.register_host(self.membership.begin_run()).await {
                Err(e) if e.kind() == ErrorKind::Fenced => e,
                registered => return Ok(registered?),
            };
            let is_taken = refusal.reason() == Some(RefusalReason::IdTaken);
            refusals = if is_taken { refusals + 1 } else { 0 };
            if RENEWAL_INTERVAL * refusals > LEASE + 2 * RENEWAL_INTERVAL {
                let id = self.membership.take_new_id()?;
                tracing::warn!(%id, %refusal, "this host is a clone, and has taken a new id");
                refusals = 0;
            } else {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
            }
        }
    }

    /// Ends sandboxes that lie here but were given to others. Goes on after an error.
    async fn end_foreign_copies(&self) -> Result<()> {
        let mut ended = Ok(());
        for sandbox in self.host.sandboxes.list_on_disk()? {
            if self.membership.may_run(&sandbox) {
                continue;
            }
            let name = &sandbox.record.name;
            tracing::warn!(sandbox = %name, "another host has taken it over, ending this copy");
            let mut state = sandbox.lock_turn_state().await;
            if let Err(e) = self.host.launcher.tear_down(&sandbox, &mut state).await {
                ended = Err(e.context(format!("ending this host's copy of {name}")));
            }
        }
        ended
    }

    /// Renews the lease, and learns new assignments.
    async fn renew_lease(&self) -> Result<()> {
        let (client, membership) = (self.host.store.client.clone(), &self.membership);
        let (id, run) = (membership.id(), membership.run_id());
        let (sent_at, seen) = (lease::now(), membership.list_version());
        let sent = Instant::now();
        let load = Some(HostLoad {
            is_late: (self.last_late.lock()).is_some_and(|at| at.elapsed() < LATENESS_MEMORY),
            ..self.host.describe_load(membership)
        });
        // In a task of its own, which goes on if the caller gives up: the client has to learn that
        // a node is silent.
        let renewal =
            tasks::spawn(async move { client.renew_with_load(id, run, seen, load).await });
        let renewed = renewal.await??;
        let length = Duration::from_millis(renewed.length_ms);
        membership.extend_lease(sent_at + length.saturating_sub(MARGIN))?;
        *self.host.last_renewal.lock() = Some(sent);
        membership.accept_list(renewed);
        Ok(())
    }
}
