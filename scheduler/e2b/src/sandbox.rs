//! One sandbox: requests that outlast its host, and the changes of its phase. `control`, `envd` and
//! `ports` all work through [`Sandbox`].
//!
//! The record holds the wanted state, and changes first. If a gateway dies before the sandbox has
//! followed, the next request restores the sandbox, or [`enforce_timeouts`] ends it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_host_client::{Call, calls};
use tidepool_proto::api::{JobInfo, RestoreRequest, SandboxInfo, SandboxState};
use tidepool_proto::ids::valid_label;

use crate::error::{Code, Error, Result, allow};
use crate::gateway::Gateway;
use crate::host::Retry;
use crate::record::{Phase, Record, compute_end_ms, now_ms};

const MAX_ID: usize = 63;
const TIMEOUT_POLL: Duration = Duration::from_secs(1);

/// A sandbox or a snapshot that may exist. Its E2B id is its name in Tidepool.
#[derive(Clone)]
pub(crate) struct Sandbox {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) id: String,
}

impl Sandbox {
    pub(crate) fn new(gateway: &Arc<Gateway>, id: &str) -> Result<Self> {
        let sandbox = Self {
            gateway: gateway.clone(),
            id: id.to_owned(),
        };
        if !valid_label(id, MAX_ID) {
            return Err(sandbox.describe_absence(Code::NotFound));
        }
        Ok(sandbox)
    }

    pub(crate) fn describe_absence(&self, code: Code) -> Error {
        // The SDKs look for the words "was not found".
        code.because(format!("a running sandbox {} was not found", self.id))
    }

    pub(crate) async fn read_info(&self) -> Result<SandboxInfo> {
        self.gateway.host.ask(calls::show_sandbox(&self.id)).await
    }

    /// Reads the record of a sandbox that runs or is paused.
    pub(crate) async fn read_record(&self) -> Result<Record> {
        self.update_record(|record| self.require_visible(record))
            .await
    }

    /// Returns the record of a running sandbox. First resumes a paused one that has `auto_resume`.
    pub(crate) async fn wake(&self) -> Result<Record> {
        match allow(Code::NotFound, self.read_record().await)? {
            Some(record) if record.phase == Phase::Running => Ok(record),
            Some(record) if record.auto_resume => self.resume(None).await,
            _ => Err(self.describe_absence(Code::NotRunning)),
        }
    }

    fn require_visible(&self, record: &Record) -> Result<()> {
        record
            .state()
            .map(drop)
            .ok_or_else(|| self.describe_absence(Code::NotFound))
    }

    /// Changes the record atomically, and returns the new one.
    pub(crate) async fn update_record(
        &self,
        change: impl Fn(&mut Record) -> Result<()>,
    ) -> Result<Record> {
        let host = &self.gateway.host;
        loop {
            let mut annotation = host.ask(calls::read_annotation(&self.id)).await?;
            // Require the exact name: the host also accepts an id prefix, which is easy to guess.
            let old = Record::decode(&annotation.text).filter(|_| annotation.sandbox == self.id);
            let old = old.ok_or_else(|| self.describe_absence(Code::NotFound))?;
            let mut record = old.clone();
            change(&mut record)?;
            annotation.text = record.encode();
            // The request is sent only if awaited. A conflict means that another writer came first.
            let replace = host.ask(calls::replace_annotation(&self.id, &annotation));
            if record == old || allow(Code::Conflict, replace.await)?.is_some() {
                return Ok(record);
            }
        }
    }

    /// Returns the result of a call that needs the sandbox running.
    pub(crate) async fn ask<T>(&self, call: Call<T>) -> Result<T> {
        let mut retry = Retry::new();
        loop {
            let error = match self.gateway.host.ask_once(&call).await {
                Ok(result) => return Ok(result),
                Err(e) => e,
            };
            self.recover(&mut retry, error).await?;
        }
    }

    pub(crate) async fn list_jobs(&self) -> Result<Vec<JobInfo>> {
        self.ask(calls::list_jobs(&self.id)).await
    }

    pub(crate) async fn wait_until_running(&self) -> Result<()> {
        // Any request through `ask` waits for the sandbox, and restores it if needed.
        self.list_jobs().await.map(drop)
    }

    pub(crate) async fn take_checkpoint(&self) -> Result<()> {
        self.ask(calls::take_checkpoint(&self.id)).await.map(drop)
    }

    /// Prepares the next try of a request. Restores the sandbox if it shall run and is dead.
    pub(crate) async fn recover(&self, retry: &mut Retry, error: Error) -> Result<()> {
        retry.pause_after(error).await?;
        let info = allow(Code::NotFound, self.read_info().await)?;
        // Read second: a pause changes the record before it ends the sandbox.
        let record = allow(Code::NotFound, self.read_record().await)?;
        let info = info.filter(|_| record.is_some_and(|r| r.phase == Phase::Running));
        let info = info.ok_or_else(|| self.describe_absence(Code::NotRunning))?;
        // A stranded sandbox should run but has no host. The cluster has to find one.
        if info.state != SandboxState::Dead || info.stranded.is_some() {
            return Ok(());
        }
        if let Some(why) = info.last_death.and_then(|death| death.not_restored) {
            return Err(Code::Failed.because(format!("the sandbox ran out of memory: {why}")));
        }
        let restore = calls::restore_sandbox(&self.id, &RestoreRequest::default());
        match self.gateway.host.ask_once(&restore).await {
            // Another request or the cluster may have been faster.
            Err(e) if !matches!(e.code, Code::Conflict | Code::Unavailable) => Err(e),
            _ => self.repeat_pause().await,
        }
    }

    /// Makes a pause due again if it came during a restore, which may have undone it.
    async fn repeat_pause(&self) -> Result<()> {
        let updated = self.update_record(|record| {
            if matches!(record.phase, Phase::Pausing | Phase::Paused) {
                (record.phase, record.end_ms) = (Phase::Pausing, now_ms());
            }
            Ok(())
        });
        allow(Code::NotFound, updated.await).map(drop)
    }

    /// Lets the sandbox run for at least `timeout_s` from now. `None` means five minutes.
    pub(crate) async fn resume(&self, timeout_s: Option<u32>) -> Result<Record> {
        let record = self.update_record(|record| {
            self.require_visible(record)?;
            record.run_until(compute_end_ms(timeout_s));
            Ok(())
        });
        let record = record.await?;
        self.wait_until_running().await?;
        Ok(record)
    }

    /// Checkpoints and ends the sandbox. If that fails, it runs on.
    pub(crate) async fn pause(&self) -> Result<()> {
        let before = self.read_record().await?;
        if before.phase == Phase::Paused {
            return Err(Code::Conflict.because(format!("{} is paused already", self.id)));
        }
        let paused = self
            .change_phase(|record| record.state().and(Some(Phase::Pausing)))
            .await;
        // Only a running record's `end_ms` is a time-out. A pause that another request began stays
        // due.
        if paused.is_err() && before.phase == Phase::Running {
            let undone = self.update_record(|record| {
                if record.phase == Phase::Pausing {
                    record.run_until(before.end_ms);
                }
                Ok(())
            });
            undone.await?;
        }
        paused
    }

    /// Pauses or kills the sandbox, as `choose` decides from its newest record. If `choose` returns
    /// `None`, nothing changes and the error is `NotFound`.
    pub(crate) async fn change_phase(
        &self,
        choose: impl Fn(&Record) -> Option<Phase>,
    ) -> Result<()> {
        let begun = self.update_record(|record| {
            let phase = choose(record).ok_or_else(|| self.describe_absence(Code::NotFound))?;
            record.begin_change(phase, now_ms());
            Ok(())
        });
        let (begun, host) = (begun.await?, &self.gateway.host);
        if begun.phase == Phase::Killed {
            let remove = calls::remove_sandbox(&self.id, true);
            return allow(Code::NotFound, host.ask(remove).await).map(drop);
        }
        host.ask(calls::stop_sandbox(&self.id)).await?;
        let ended = self.update_record(|record| {
            if *record == begun {
                (record.phase, record.end_ms) = (Phase::Paused, now_ms());
            }
            Ok(())
        });
        match ended.await?.phase {
            // A resume came meanwhile, and the stop may have undone it: restore the sandbox.
            Phase::Running => allow(Code::NotRunning, self.wait_until_running().await).map(drop),
            _ => Ok(()),
        }
    }
}

/// Pauses or kills sandboxes whose time is over. All gateways do so; one wins each record.
pub(crate) async fn enforce_timeouts(gateway: Arc<Gateway>) {
    let find_due = |record: &Record| record.find_due_change(now_ms());
    loop {
        let since = Instant::now();
        let records = gateway.list_records().await.unwrap_or_else(|e| {
            tracing::warn!(error = e.message, "cannot check the time-outs of sandboxes");
            Vec::new()
        });
        for (id, _) in records.into_iter().filter(|(_, r)| find_due(r).is_some()) {
            let sandbox = Sandbox {
                gateway: gateway.clone(),
                id,
            };
            tokio::spawn(async move {
                if let Err(e) = allow(Code::NotFound, sandbox.change_phase(find_due).await) {
                    tracing::warn!(sandbox.id, error = e.message, "cannot enforce a time-out");
                }
            });
        }
        // A large cluster is listed less often.
        let pause = (since.elapsed() * 20).clamp(TIMEOUT_POLL, TIMEOUT_POLL * 10);
        tokio::time::sleep(pause).await;
    }
}
