//! A handle on one copy of a sandbox. Execs, file jobs and input hold it, so that their work does
//! not go on in a restored copy.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_proto::api::OnExpiry;
use tidepool_proto::teams::strip_team;
use tidepool_proto::{Epoch, ErrorKind, ErrorReason};
use tidepool_runtime::{InitClient, SandboxError};

use crate::backend::abilities::Ability;
use crate::backend::instance::{Instance, Member};
use crate::error::{HostError, Result};
use crate::sandbox::members::{find_init_of, find_member};
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

/// How long the daemon may need to notice the end of init, once its connections have broken.
const DEATH_TIME: Duration = Duration::from_secs(5);

/// One life of a sandbox, from its start or restore to its end.
#[derive(Clone)]
pub struct SandboxCopy {
    pub init: InitClient,
    pub instance: Arc<dyn Instance>,
    epoch: Epoch,
}

impl SandboxCopy {
    pub fn of(running: &RunningSandbox) -> Self {
        Self {
            init: running.init.clone(),
            instance: running.instance.clone(),
            epoch: running.local.epoch,
        }
    }

    /// Makes `init` that of a service, whose name has been checked.
    pub fn enter(mut self, service: Option<&str>) -> Self {
        self.init = find_member(&*self.instance, service).init.clone();
        self
    }

    /// Makes `init` that of the service which has a job.
    pub async fn follow_job(mut self, key: &str) -> Self {
        if let Some(init) = find_init_of(self.instance.list_members(), key).await {
            self.init = init;
        }
        self
    }

    pub fn list_members(&self) -> Vec<Member> {
        self.instance.list_members().to_vec()
    }
}

/// The epochs of instances that went on exactly where the instance before stood, for a larger disk.
#[derive(Default)]
pub struct JoinedEpochs(parking_lot::Mutex<Option<RangeInclusive<Epoch>>>);

impl JoinedEpochs {
    /// Notes that nothing is lost between the instances of the epochs `from` to `to`. The state is
    /// locked from before the first instance is frozen until the last instance runs.
    pub fn join(&self, from: Epoch, to: Epoch) {
        let joined = &mut *self.0.lock();
        let earlier = joined.as_ref().filter(|earlier| earlier.contains(&from));
        *joined = Some(earlier.map_or(from, |earlier| *earlier.start())..=to);
    }

    /// Returns whether another copy may go on exactly where this one has ended.
    pub fn may_have_successor(&self, copy: &SandboxCopy) -> bool {
        let joined = self.0.lock().clone();
        joined.is_some_and(|joined| joined.contains(&copy.epoch))
    }

    /// Returns the copy that goes on exactly where this one has ended.
    pub fn find_successor(&self, copy: &SandboxCopy, state: &TurnState) -> Option<SandboxCopy> {
        let joined = self.0.lock().clone()?;
        let now = SandboxCopy::of(state.running.as_ref()?);
        let is_joined = joined.contains(&copy.epoch) && joined.contains(&now.epoch);
        (is_joined && !now.instance.is_same(&*copy.instance)).then_some(now)
    }
}

impl Sandbox {
    /// Returns the copy that runs here, or fails if it is paused. Waits for a start or a commit.
    pub async fn find_copy(&self) -> Result<SandboxCopy> {
        let mut state = self.lock_turn_state().await;
        Ok(SandboxCopy::of(self.active_here(&mut state)?))
    }

    /// Returns the running sandbox, if it is still this copy.
    pub fn running_as<'a>(
        &self,
        copy: &SandboxCopy,
        state: &'a mut TurnState,
    ) -> Result<&'a mut RunningSandbox> {
        match self.running_here(state) {
            Ok(running) if running.instance.is_same(&*copy.instance) => Ok(running),
            _ => Err(self.describe_interruption()),
        }
    }

    /// Awaits a request to init. If the copy ends meanwhile, the error invites a retry.
    pub async fn ask_init<T>(
        &self,
        copy: &SandboxCopy,
        request: impl Future<Output = Result<T, SandboxError>>,
    ) -> Result<T> {
        match request.await {
            Err(e @ (SandboxError::Refused { .. } | SandboxError::Invalid(_))) => Err(e.into()),
            Err(_) if self.has_ended(copy).await => Err(self.describe_interruption()),
            answer => Ok(answer?),
        }
    }

    /// Replaces the error of a broken connection to init by one that invites a retry, if the copy
    /// has ended.
    pub async fn blame_end(&self, copy: &SandboxCopy, error: HostError) -> HostError {
        if copy.instance.is_killed() || self.has_ended(copy).await {
            return self.describe_interruption().with_source(error);
        }
        error
    }

    /// As [`Self::ask_init`], for a caller that waits for no turn and so has no copy.
    pub async fn ask_present_init<T>(
        &self,
        request: impl Future<Output = Result<T, SandboxError>>,
    ) -> Result<T> {
        let instance = self.instance();
        match (request.await, instance) {
            (Err(e @ (SandboxError::Refused { .. } | SandboxError::Invalid(_))), _) => {
                Err(e.into())
            }
            (Err(_), Some(own)) if self.has_instance_ended(&*own).await => {
                Err(self.describe_interruption())
            }
            (answer, _) => Ok(answer?),
        }
    }

    /// Returns whether a copy has ended. Its connections break before the daemon knows, so this
    /// waits for `DEATH_TIME` before it returns false.
    pub async fn has_ended(&self, copy: &SandboxCopy) -> bool {
        self.has_instance_ended(&*copy.instance).await
    }

    async fn has_instance_ended(&self, instance: &dyn Instance) -> bool {
        let until = Instant::now() + DEATH_TIME;
        while self.runs_as(instance) {
            if Instant::now() > until {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }

    /// Replaces an error that the sandbox's death has caused by one that invites a retry.
    pub fn explain_failure(&self, state: &TurnState, error: HostError) -> HostError {
        let is_dying = state
            .running
            .as_ref()
            .is_some_and(|r| r.instance.is_killed());
        if is_dying && matches!(error.kind, ErrorKind::Failed | ErrorKind::Conflict) {
            return self.describe_interruption().with_source(error);
        }
        error
    }

    /// Explains why a copy ended under a command that began at `since_ms`.
    pub fn explain_end(&self, copy: &SandboxCopy, since_ms: u64) -> HostError {
        let name = &self.record.name;
        let reason = self.public.lock().life.explain_end(copy.epoch, since_ms);
        let cause = self.public.lock().life.describe_end(copy.epoch, since_ms);
        let cause = cause.or_else(|| copy.instance.explain_end());
        let detail = cause.map(|why| format!(" ({why})")).unwrap_or_default();
        let on_expiry = self.settings.lifetime().map(|lifetime| lifetime.on_expiry);
        let why = match reason {
            ErrorReason::RolledBack => {
                // Clients repeat a command after `Unavailable`, which would undo the rollback.
                let text = format!("{name} was rolled back while the command ran");
                return HostError::conflict(text).because(reason);
            }
            ErrorReason::OutOfMemory => format!(
                "{name} ran out of memory and ended while the command ran; \
                 `tidepool sandbox show {name}` tells whether its last checkpoint was restored{}",
                self.advise_more_memory()
            ),
            _ if on_expiry == Some(OnExpiry::Remove) => format!(
                "{name} ended while the command ran{detail}; if its time to live has ended, it is \
                 deleted with its checkpoints, since commands do not renew that time"
            ),
            _ => format!(
                "{name} ended while the command ran{detail}; its last checkpoint can be restored \
                 unless the sandbox was deleted"
            ),
        };
        HostError::unavailable(reason, why)
    }

    fn advise_more_memory(&self) -> String {
        let (name, limit) = (
            strip_team(&self.record.name),
            self.settings.limits().memory_bytes,
        );
        let limit = limit.filter(|_| Ability::Resize.works_for(&self.record.spec));
        limit.map_or(String::new(), |bytes| {
            let mib = bytes.div_ceil(1 << 19);
            format!("; for more memory, run `tidepool sandbox resize {name} --memory {mib}M`")
        })
    }

    fn describe_interruption(&self) -> HostError {
        let text = format!(
            "{} ended or moved during the request; repeat it",
            self.record.name
        );
        HostError::unavailable(ErrorReason::Interrupted, text)
    }
}
