//! Finds the host that answers for a sandbox. The API, its forwarding and the relay of commands ask
//! the [`Locator`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::hosts::{Assignment, Host as HostRecord, HostState};
use tidepool_proto::{ErrorKind, ErrorReason, SandboxId};
use tidepool_scheduler_core::life_cycle::{LifeEvent, Whereabouts};

use crate::error::{HostError, Result};
use crate::host::registry::Registry;
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::Membership;
use crate::sandbox::Sandbox;
use crate::store::head::Head;
use crate::store::transfer::Store;

/// How long the description of a sandbox waits for its present record.
const REFRESH_TIME: Duration = Duration::from_millis(500);

/// The place of a sandbox.
pub enum Location {
    /// This host answers: the sandbox runs here, or nowhere.
    Here(Arc<Sandbox>),
    At(RemoteSandbox),
    /// A host will run it soon. The reason is for people.
    Pending(String),
    /// Every active host that fits it failed to restore it. The reason is for people.
    Stranded(String),
}

impl Location {
    /// Makes the error of a request that needs the sandbox `which` on this host.
    pub fn describe(&self, which: &SandboxRef) -> HostError {
        let (reason, text) = match self {
            Self::Here(sandbox) => return sandbox.describe_absence(),
            Self::At(_) => (ErrorReason::Moved, format!("{which}: it has moved")),
            Self::Pending(why) => (ErrorReason::Starting, format!("{which}: {why}")),
            Self::Stranded(why) => (
                ErrorReason::Stranded,
                format!(
                    "{which} runs nowhere: {why}; if its checkpoint is the cause, `tidepool \
                     rollback {which}` takes it back to an older one"
                ),
            ),
        };
        HostError::unavailable(reason, text)
    }
}

/// Returns whether an error of this kind is the same wherever the sandbox runs.
fn blames_request(kind: ErrorKind) -> bool {
    use ErrorKind::{Conflict, Corruption, Denied, Invalid};
    matches!(kind, Invalid | Conflict | Denied | Corruption)
}

/// A sandbox on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteSandbox {
    pub id: SandboxId,
    pub addr: SocketAddr,
}

pub struct Locator<'a> {
    pub(super) store: &'a Store,
    pub(super) sandboxes: &'a Registry,
    /// None if this host is alone.
    pub(super) membership: Option<&'a Membership>,
}

impl Locator<'_> {
    /// Finds the host that answers for a sandbox, and binds `which` to that sandbox.
    pub async fn locate_sandbox(&self, which: &SandboxRef) -> Result<Location> {
        let Some(membership) = self.membership else {
            return Ok(Location::Here(self.sandboxes.find(which)?));
        };
        if !membership.has_lease() {
            let text = "this host cannot reach its cluster; ask another one";
            return Err(HostError::unavailable(ErrorReason::HostUnavailable, text));
        }
        let mut look_up = self.sandboxes.look_up_with_head(which).boxed();
        if let Ok(sandbox) = self.sandboxes.guess(which) {
            if sandbox.state() != SandboxState::Dead {
                which.bind(sandbox.id);
                return Ok(Location::Here(sandbox));
            }
            let mut location = self.find_location(membership, sandbox.id).boxed();
            // The look-up begins at once, but a sandbox that runs somewhere does not wait for it.
            let location = tokio::select! {
                location = &mut location => location,
                found = &mut look_up, if sandbox.may_be_stopped() => {
                    look_up = std::future::ready(found).boxed();
                    location.await
                }
            };
            if let Some(location) = location? {
                which.bind(sandbox.id);
                return Ok(location);
            }
        }
        // It runs nowhere, or another sandbox has its name by now.
        let (sandbox, guess) = look_up.await?;
        which.bind(sandbox.id);
        let known = sandbox.info();
        let (location, head) = tokio::join!(
            self.find_location(membership, sandbox.id),
            self.store.read_head(sandbox.id, guess)
        );
        if let Some(location) = location? {
            return Ok(location);
        }
        note_head(&sandbox, &known, head)?;
        Ok(Location::Here(sandbox))
    }

    /// Finds the sandbox for a request that only this host may carry out.
    pub async fn find_here(&self, which: &SandboxRef) -> Result<Arc<Sandbox>> {
        match self.locate_sandbox(which).await? {
            Location::Here(sandbox) => Ok(sandbox),
            elsewhere => Err(elsewhere.describe(which)),
        }
    }

    /// Adds to the error of a command whether its sandbox has moved or is dead. The failing step
    /// cannot know that: a move looks like a death, a fenced commit or a broken connection.
    pub async fn explain_error(&self, sandbox: &Sandbox, error: HostError) -> HostError {
        let is_interrupted = error.reason == Some(ErrorReason::Interrupted);
        let is_open = error.reason == Some(ErrorReason::Other) && !blames_request(error.kind);
        let Some(membership) = self.membership.filter(|_| is_interrupted || is_open) else {
            return error;
        };
        if !membership.has_lease() {
            return error.because(ErrorReason::HostUnavailable);
        }
        let Ok(info) = self.store.client.assignment(sandbox.id).await else {
            return error.because(ErrorReason::HostUnavailable);
        };
        let runs_here = !is_interrupted && sandbox.state() != SandboxState::Dead;
        match info.assignment.filter(|a| a.wanted) {
            // A move waits while the sandbox works here.
            Some(a) if runs_here && a.leaving == membership.id().0[..] => error,
            Some(a) if a.version != sandbox.assignment() => error.because(ErrorReason::Moved),
            // An evicted sandbox goes on, here or elsewhere.
            Some(_) if is_interrupted && membership.moves.find_eviction(sandbox.id).is_some() => {
                error.because(ErrorReason::Starting)
            }
            None if is_interrupted => error.because(ErrorReason::Dead),
            _ => error,
        }
    }

    /// Finds the host of a sandbox that does not run here, and notes that for later errors. Returns
    /// `None` if it is to run nowhere.
    async fn find_location(
        &self,
        membership: &Membership,
        id: SandboxId,
    ) -> Result<Option<Location>> {
        let location = self.read_location(membership, id).await?;
        if let Some(sandbox) = self.sandboxes.get(id) {
            sandbox.note(LifeEvent::Located(match &location {
                None | Some(Location::Here(_)) => Whereabouts::Nowhere,
                Some(Location::At(_)) => Whereabouts::Elsewhere,
                Some(Location::Pending(_)) => Whereabouts::Pending,
                Some(Location::Stranded(_)) => Whereabouts::Stranded,
            }));
        }
        Ok(location)
    }

    /// Asks the store for the place of a sandbox. If it is assigned to this host, also hastens its
    /// start.
    async fn read_location(
        &self,
        membership: &Membership,
        id: SandboxId,
    ) -> Result<Option<Location>> {
        let info = self.store.client.assignment(id).await?;
        let Some(assignment) = info.assignment.filter(|a| a.wanted) else {
            return Ok(None);
        };
        let (mut host, mut at) = (info.holder, &assignment.holder);
        // During a move, the old host answers until it has left.
        if !assignment.leaving.is_empty() {
            at = &assignment.leaving;
            let hosts = self.store.client.hosts().await?;
            host = hosts.into_iter().find(|host| host.id == *at);
        } else if at.is_empty() {
            return self.describe_unassigned(&assignment).await.map(Some);
        }
        if *at == membership.id().0[..] {
            membership.awaited.lock().insert(id);
            if membership.find_assignment(id).as_ref() != Some(&assignment) {
                // The list with this assignment has not come yet.
                membership.request_renewal();
            }
            let text = match membership.moves.find_wait(id, assignment.version) {
                Some(wait) => wait.describe(),
                None => "this host is about to start it".into(),
            };
            return Ok(Some(Location::Pending(text)));
        }
        let Some(host) = host else {
            let text = "its host has left the cluster";
            return Ok(Some(Location::Pending(text.into())));
        };
        let is_alive = HostState::of(host.state).is_none_or(HostState::has_lease);
        Ok(Some(match host.addr.parse() {
            Ok(addr) if is_alive => Location::At(RemoteSandbox { id, addr }),
            _ => Location::Pending(format!(
                "its host {} is lost, and no other has begun its restore",
                host.name
            )),
        }))
    }

    /// Describes a sandbox without a holder: it gets one soon, or no host can restore it.
    async fn describe_unassigned(&self, assignment: &Assignment) -> Result<Location> {
        let reason = &assignment.reason;
        let was_tried = !assignment.refused_by.is_empty();
        if was_tried && !self.has_untried_host(assignment).await? {
            return Ok(Location::Stranded(format!(
                "no host can restore it: {reason}"
            )));
        }
        Ok(Location::Pending(format!("no host has it yet: {reason}")))
    }

    /// Returns whether another host may still restore a sandbox that its holder cannot restore.
    pub async fn has_untried_host(&self, assignment: &Assignment) -> Result<bool> {
        let hosts = self.store.client.hosts().await?;
        Ok(is_any_untried(&hosts, assignment))
    }

    /// Describes a sandbox, and why it runs nowhere if it should run.
    pub async fn show_sandbox(&self, which: &SandboxRef) -> Result<SandboxInfo> {
        let sandbox = self.sandboxes.find(which)?;
        if self.membership.is_some() {
            // Another host may have renewed or labelled it. Without the store, the last values do.
            let _ = tokio::time::timeout(REFRESH_TIME, sandbox.in_store(self.store).load_record())
                .await;
        }
        if self.membership.is_some() && sandbox.state() == SandboxState::Dead {
            let _ = tokio::time::timeout(REFRESH_TIME, self.refresh_stopped(&sandbox)).await;
        }
        let mut info = self.sandboxes.describe(&sandbox);
        if let Some(membership) = self.membership
            && info.state == SandboxState::Dead
        {
            info.stranded = match self.find_location(membership, sandbox.id).await? {
                Some(Location::Stranded(why) | Location::Pending(why)) => Some(why),
                Some(Location::At(_)) => Some("another host is starting it".into()),
                _ => None,
            };
        } else if let Some(membership) = self.membership {
            info.placement = self.explain_placement(membership, &sandbox).await;
        }
        Ok(info)
    }

    /// Tells why a sandbox is on this host.
    async fn explain_placement(
        &self,
        membership: &Membership,
        sandbox: &Sandbox,
    ) -> Option<String> {
        if let Some(why) = membership.moves.find_blocked(sandbox.id) {
            return Some(format!("its host is draining, but {why}"));
        }
        let assignment = membership.load_assignment(&self.store.client, sandbox);
        let assignment = assignment.await.ok()??;
        let reason = assignment.reason;
        Some(match sandbox.running_commands().find_obstacle() {
            _ if assignment.leaving.is_empty() => reason,
            Some(command) => format!("it is moving: {reason}; it waits for the end of `{command}`"),
            None => format!("it is moving: {reason}"),
        })
    }

    /// Returns whether a sandbox is still where it was found.
    pub async fn is_still_there(&self, at: &RemoteSandbox) -> Result<bool> {
        let Some(membership) = self.membership else {
            return Ok(false);
        };
        let location = self.find_location(membership, at.id).await?;
        Ok(matches!(location, Some(Location::At(now)) if now == *at))
    }

    /// Reads the newest turn of a sandbox that runs nowhere. Other hosts may have run it meanwhile.
    pub async fn refresh_stopped(&self, sandbox: &Sandbox) -> Result<()> {
        let known = sandbox.info();
        let head = self.store.read_head(sandbox.id, sandbox.guess_head());
        note_head(sandbox, &known, head.await)
    }
}

/// Notes the newest turn of a sandbox that runs nowhere. `known` is from before the reading.
fn note_head(sandbox: &Sandbox, known: &SandboxInfo, head: Result<Head>) -> Result<()> {
    // If the state is locked, the task that locked it has newer information.
    let Some(mut state) = sandbox
        .try_lock_turn_state()
        .filter(|s| s.running.is_none())
    else {
        return Ok(());
    };
    let Head { stored, newest } = match head {
        Err(e) if e.kind == ErrorKind::NotFound => return Ok(()),
        head => head?,
    };
    // The sandbox may have run here during the reading. A backup can also take it back in time.
    let here = (state.epoch, state.turn);
    if here == (known.epoch, known.turn) || here <= (stored.epoch, stored.last_turn) {
        (state.epoch, state.turn) = (stored.epoch, stored.last_turn);
        state.previous = newest.map(|(turn, manifest)| (turn.checkpoint, manifest));
        sandbox.publish(&state);
    }
    Ok(())
}

fn is_any_untried(hosts: &[HostRecord], assignment: &Assignment) -> bool {
    let origin = hosts.iter().find(|host| host.id == assignment.origin);
    hosts.iter().any(|host| {
        host.id != assignment.holder
            && HostState::of(host.state) == Some(HostState::Active)
            && !host.is_only_for_requests()
            && assignment.fits(host, origin)
            && !assignment.refusals().any(|id| id == host.id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_host_that_has_not_tried_gives_hope() {
        let hosts = [
            (1, HostState::Active),
            (2, HostState::Active),
            (3, HostState::Lost),
        ];
        let hosts = hosts.map(|(id, state)| HostRecord {
            id: vec![id; 16].into(),
            state: state.code(),
            ..HostRecord::default()
        });
        let mut assignment = Assignment {
            holder: vec![1; 16].into(),
            ..Assignment::default()
        };
        assert!(is_any_untried(&hosts, &assignment));
        assignment.refused_by = vec![2; 16].into();
        assert!(!is_any_untried(&hosts, &assignment));
        assignment.holder.clear();
        assert!(is_any_untried(&hosts, &assignment));
        let mut hosts = hosts;
        let profile = hosts[0].profile.get_or_insert_default();
        profile.features = vec![tidepool_proto::needs::NO_SANDBOXES.into()];
        assert!(!is_any_untried(&hosts, &assignment));
    }
}
