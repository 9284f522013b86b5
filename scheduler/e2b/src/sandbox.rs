//! One sandbox: requests that outlast its host, and the changes of its phase. `control`, `envd` and
//! `ports` all work through [`Sandbox`].
//!
//! The record holds the wanted state, and changes first. If a gateway dies before the sandbox has
//! followed, the next request restores the sandbox, or `timeouts.rs` ends it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tidepool_basics::tasks;
use tidepool_host_client::{Call, Retry, calls};
use tidepool_proto::api::files::FileQuery;
use tidepool_proto::api::{JobInfo, RestoreRequest, SandboxInfo, SandboxState};
use tidepool_proto::ids::valid_label;

use crate::error::{Code, Error, Result, allow};
use crate::gateway::Gateway;
use crate::host::generate_id;
use crate::record::{MAX_TOKEN_IDS, Phase, Record, compute_end_ms, digest_token, now_ms};

const MAX_ID: usize = 63;
/// The file that a sandbox sees as its `/proc/sys/kernel/random/boot_id`.
const BOOT_ID: &str = "/.tidepool/boot_id";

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
        // The SDKs look for "was not found". The rest is their own text for a broken connection.
        code.because(format!(
            "a running sandbox {} was not found: the sandbox was killed or reached its end of \
             life, or it is paused",
            self.id
        ))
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
        self.wake_if(|_| Ok(())).await
    }

    /// As [`Self::wake`], for a request that `admit` accepts.
    pub(crate) async fn wake_if(&self, admit: impl Fn(&Record) -> Result<()>) -> Result<Record> {
        let mut record = allow(Code::NotFound, self.read_record().await)?;
        let has_timed_out = |r: &Record| r.phase == Phase::Running && r.end_ms <= now_ms();
        if record.as_ref().is_some_and(has_timed_out) {
            // `timeouts.rs` would come only some time later.
            let _ = tasks::spawn(self.clone().enforce_timeout()).await;
            record = allow(Code::NotFound, self.read_record().await)?;
        }
        let record = record.ok_or_else(|| self.describe_absence(Code::NotRunning))?;
        admit(&record)?;
        match record.find_auto_resume_timeout() {
            _ if record.phase == Phase::Running => Ok(record),
            Some(timeout_s) => self.resume(Some(timeout_s)).await,
            None => Err(self.describe_absence(Code::NotRunning)),
        }
    }

    /// Returns whether the sandbox is paused or gone. If the store does not tell, it is not.
    pub(crate) async fn has_stopped(&self) -> bool {
        let record = allow(Code::NotFound, self.read_record().await);
        record.is_ok_and(|record| record.is_none_or(|r| r.phase != Phase::Running))
    }

    /// Notes the access token in a record, for the hosts that answer inside the sandbox. The
    /// sandbox of a team has one for each token, and any passes inside.
    pub(crate) fn note_token(&self, record: &mut Record) {
        let token_id = self.gateway.token_id();
        if self.gateway.team().is_none() {
            record.token_digest = Some(digest_token(&self.gateway.derive_access_token(&self.id)));
        } else if !token_id.is_empty() {
            record.token_ids.retain(|known| known != token_id);
            record.token_ids.insert(0, token_id.to_owned());
            record.token_ids.truncate(MAX_TOKEN_IDS);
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
        let mut retry = Retry::until_available();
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
        if error.code != Code::Unavailable || !retry.wait_for_next().await {
            return Err(error);
        }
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
        self.gateway.check_right_to_write()?;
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
        let was_paused = AtomicBool::new(false);
        let record = self.update_record(|record| {
            self.require_visible(record)?;
            was_paused.fetch_or(record.phase != Phase::Running, Ordering::Relaxed);
            record.run_until(compute_end_ms(timeout_s));
            self.note_token(record);
            Ok(())
        });
        let record = record.await?;
        let started = self.wait_until_running().await;
        let is_refused = |e: &Error| matches!(e.code, Code::OverQuota | Code::Denied);
        if was_paused.load(Ordering::Relaxed) && started.as_ref().is_err_and(is_refused) {
            // As a running one, it would be killed at its time-out. A sleeper stays as it is.
            self.pause(true).await?;
        }
        started.map(|()| record)
    }

    /// As [`Self::resume`], but a paused sandbox starts from its files alone.
    pub(crate) async fn resume_without_memory(&self, timeout_s: Option<u32>) -> Result<Record> {
        if self.read_record().await?.phase == Phase::Running {
            return self.resume(timeout_s).await;
        }
        let restore = RestoreRequest {
            checkpoint: None,
            force: true,
            files_only: true,
            salvage: false,
            verify: false,
            key: generate_id(),
        };
        // Before the record changes: from then on, any request would restore the memory.
        let call = calls::restore_sandbox(&self.id, &restore);
        self.gateway.host.ask(call).await?;
        let record = self.resume(timeout_s).await?;
        self.renew_boot_id().await?;
        self.take_checkpoint().await?;
        Ok(record)
    }

    /// Gives the sandbox the boot id of a machine that has booted again. The next turn commits it.
    async fn renew_boot_id(&self) -> Result<()> {
        let id = hex::encode(rand::random::<[u8; 16]>());
        let id = [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-") + "\n";
        let query = FileQuery {
            path: BOOT_ID.into(),
            user: Some("0".into()),
            defer: true,
            ..FileQuery::default()
        };
        let call = calls::write_file(&self.id, &query, id.into());
        self.gateway.host.ask_once(&call).await.map(drop)
    }

    /// Checkpoints and ends the sandbox. If that fails, it runs on.
    pub(crate) async fn pause(&self, keeps_memory: bool) -> Result<()> {
        let before = self.read_record().await?;
        if before.phase == Phase::Paused {
            return Err(Code::Conflict.because(format!("{} is paused already", self.id)));
        }
        let paused = self.change_record_and_phase(|record| {
            if record.phase == Phase::Running {
                record.drops_memory = !keeps_memory;
            }
            record.state().and(Some(Phase::Pausing))
        });
        let paused = paused.await;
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
        self.change_record_and_phase(|record| choose(record)).await
    }

    /// As [`Self::change_phase`], and `choose` may change the record too.
    async fn change_record_and_phase(
        &self,
        choose: impl Fn(&mut Record) -> Option<Phase>,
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
        if begun.drops_memory {
            self.stop_without_memory().await?;
        } else {
            host.ask(calls::stop_sandbox(&self.id)).await?;
        }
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

    async fn stop_without_memory(&self) -> Result<()> {
        let host = &self.gateway.host;
        if self.read_info().await?.state == SandboxState::Dead {
            // Its newest checkpoint may have processes, and only a running sandbox gets a new one.
            let restore = RestoreRequest {
                files_only: true,
                ..RestoreRequest::default()
            };
            let call = calls::restore_sandbox(&self.id, &restore);
            allow(Code::Conflict, host.ask(call).await)?;
        }
        // A full disk must not prevent the pause.
        if let Err(e) = self.renew_boot_id().await {
            tracing::info!(
                sandbox = self.id,
                error = e.message,
                "cannot renew a boot id"
            );
        }
        host.ask(calls::stop_sandbox_without_memory(&self.id)).await
    }

    /// Pauses or kills the sandbox if that is due.
    pub(crate) async fn enforce_timeout(self) {
        let changed = self.change_record_and_phase(|record| {
            let due = record.find_due_change(now_ms())?;
            if record.phase == Phase::Running {
                record.drops_memory = record.auto_pause_drops_memory;
            }
            Some(due)
        });
        if let Err(e) = allow(Code::NotFound, changed.await) {
            tracing::warn!(
                sandbox = self.id,
                error = e.message,
                "cannot enforce a time-out"
            );
        }
    }
}
