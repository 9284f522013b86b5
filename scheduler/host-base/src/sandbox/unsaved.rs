//! Changes that a client knows of, and that no checkpoint has yet. A note in the store makes a
//! restore that takes them back mask the sandbox. See `docs/design/120-unsaved-changes.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::api::{Incident, IncidentKind};
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::turn_notes::TurnNote;
use tidepool_scheduler_core::background_work::{WorkSample, WorkWatch};

use crate::backend::capturer::{ShownChange, ShownFiles};
use crate::context::HostContext;
use crate::error::Result;
use crate::sandbox::commands::RunningCommand;
use crate::sandbox::record::{SandboxRecord, UnsavedNote};
use crate::sandbox::{Sandbox, TurnState};

/// A signal waits so long for its note. Behind a longer turn, the note follows the signal.
const SIGNAL_WAIT: Duration = Duration::from_secs(1);

/// The work of an instance since its last capture.
pub(crate) struct UnsavedWork {
    pub(crate) watch: WorkWatch,
    began: Instant,
    /// A file with an earlier time of change is as the capture has seen it.
    changed_from_ms: u64,
    /// The store has a note for this work.
    is_noted: bool,
}

/// Lives as long as a tunnel to a port.
#[derive(Clone)]
pub struct OpenTunnel {
    _share: Arc<()>,
}

impl UnsavedWork {
    pub(crate) fn new(changed_from_ms: u64) -> Self {
        Self {
            watch: WorkWatch::default(),
            began: Instant::now(),
            changed_from_ms,
            is_noted: false,
        }
    }

    /// Reads the clock of `watch`.
    pub(crate) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Begins anew after a committed capture. See [`WorkWatch::begin`].
    pub(crate) fn note_capture(
        &mut self,
        captured: Option<WorkSample>,
        was_asked: bool,
        changed_from_ms: u64,
    ) {
        self.watch.begin(captured, was_asked, self.now_ms());
        (self.changed_from_ms, self.is_noted) = (changed_from_ms, false);
    }
}

impl SandboxRecord {
    /// Returns the incident of a restore of `newest`, if that lacks changes which were noted.
    pub fn find_unsaved(&self, newest: &TurnRecord) -> Option<Incident> {
        let note = self.unsaved.as_ref()?;
        let settles = newest.stats.captured_us > 0 || newest.evidence.has_note(&TurnNote::Rollback);
        let is_open = newest.turn <= note.turn || !settles;
        (is_open && newest.checkpoint == note.checkpoint).then(|| note.incident.clone())
    }
}

impl Sandbox {
    /// Stores an incident for a restore of the present checkpoint. The next capture ends that.
    pub(crate) async fn mask_next_restore(
        &self,
        host: &HostContext,
        state: &mut TurnState,
        incident: Incident,
    ) -> Result<()> {
        let (Some(running), Some((checkpoint, _))) = (&mut state.running, &state.previous) else {
            return Ok(());
        };
        // One incident is enough to mask.
        if running.unsaved_work.is_noted {
            return Ok(());
        }
        let _wait = self.begin_store_wait();
        let written = self
            .in_store(&host.store)
            .update_record(state.epoch, |record, turn| {
                record.unsaved = Some(UnsavedNote {
                    checkpoint: *checkpoint,
                    turn,
                    incident: incident.clone(),
                });
            });
        written.await?;
        running.unsaved_work.is_noted = true;
        Ok(())
    }

    /// Makes a restore that takes back `what` mask the sandbox. If the store cannot note that, the
    /// sandbox is masked at once.
    pub(crate) async fn note_unsaved(&self, host: &HostContext, state: &mut TurnState, what: &str) {
        let incident = Disturbance::UnsavedChanges { what }.judge();
        if let Err(error) = self.mask_next_restore(host, state, incident).await {
            let text = format!("a restore could take back {what} unnoticed: {error}");
            self.note_incident(
                host,
                state,
                Incident::new(IncidentKind::ChangesLost, true, &text),
            );
        }
    }

    /// Call this after a read, and before its client gets the bytes. Without `paths`, the read may
    /// have shown any file.
    pub async fn note_shown_files(
        &self,
        host: &HostContext,
        service: Option<&str>,
        paths: Option<Vec<String>>,
    ) {
        let state = &mut *self.lock_turn_state().await;
        let has_programs = self.may_have_programs(state);
        let Some(running) = &mut state.running else {
            return;
        };
        let mut paths: Option<Vec<_>> =
            paths.and_then(|paths| paths.iter().map(|own| self.anchor_path(own)).collect());
        if let Some(paths) = &mut paths {
            paths.retain(|path| !self.is_ignored(path));
        }
        let is_tool = |pid| self.file_tools().contains(pid);
        let shown = ShownFiles {
            service,
            paths,
            changed_from_ms: running.unsaved_work.changed_from_ms,
            has_programs,
            is_tool: &is_tool,
        };
        match running.capturer.judge_shown_files(shown).await {
            ShownChange::None => return,
            ShownChange::Possible => {}
            ShownChange::Certain => running.unsaved_work.watch.note_shown_change(),
        }
        self.note_unsaved(host, state, "files that a client has read")
            .await;
    }

    /// Call this when a client leaves a command that goes on.
    pub async fn note_detached_command(&self, host: &HostContext, key: &str) {
        let state = &mut *self.lock_turn_state().await;
        if state
            .running
            .as_ref()
            .is_some_and(|own| own.jobs.needs_dump(key))
        {
            self.note_unsaved(host, state, DETACHED).await;
        }
    }

    /// Call this before a signal to a command. After a restore, the command would go on or start
    /// anew as if it had got none, and its client would wait for its end.
    pub async fn note_signal(self: &Arc<Self>, host: &Arc<HostContext>, key: &str) {
        let (host, this, key) = (host.clone(), self.clone(), key.to_owned());
        let noted = tasks::spawn(async move {
            let state = &mut *this.lock_turn_state().await;
            if (state.running.as_ref()).is_some_and(|own| own.jobs.contains(&key)) {
                this.note_unsaved(&host, state, "a signal to a command")
                    .await;
            }
        });
        let _ = tokio::time::timeout(SIGNAL_WAIT, noted).await;
    }

    /// Call this when a client leaves a background command whose output it has read. Only a client
    /// that stays can compare that output with the output after a failover.
    pub async fn note_seen_output(&self, host: &HostContext, key: &str) {
        let state = &mut *self.lock_turn_state().await;
        let Some(running) = &state.running else {
            return;
        };
        let since_ms = running.unsaved_work.changed_from_ms;
        let is_unsaved = |own: &RunningCommand| own.key == key && own.printed_ms >= since_ms;
        if self.running_commands().lock().iter().any(is_unsaved) {
            let what = "output that a client has read";
            self.note_unsaved(host, state, what).await;
            tracing::info!(sandbox = %self.record.name, key, "a reader has left unsaved output");
        }
    }

    /// Call this before a tunnel to a port carries bytes. A server's state may change with each.
    pub async fn note_tunnel(self: &Arc<Self>, host: &Arc<HostContext>) -> OpenTunnel {
        let _share = self.tunnels.clone();
        if let Some(mut state) = self.try_lock_turn_state() {
            self.note_unsaved(host, &mut state, TUNNEL).await;
        } else {
            // A tunnel does not wait for a turn, which would also end its note.
            let (host, this) = (host.clone(), self.clone());
            tasks::spawn(async move {
                let state = &mut *this.lock_turn_state().await;
                this.note_unsaved(&host, state, TUNNEL).await;
            });
        }
        OpenTunnel { _share }
    }

    pub(crate) fn has_tunnel(&self) -> bool {
        Arc::strong_count(&self.tunnels) > 1
    }

    /// Returns a path from the root, unless only the sandbox knows its start.
    fn anchor_path(&self, path: &str) -> Option<String> {
        let spec = &self.record.spec;
        let is_cwd_known = spec.group.is_none() && spec.cwd.starts_with('/');
        match path.as_bytes().first() {
            Some(b'/') => Some(path.to_owned()),
            Some(b'~') => None,
            _ => is_cwd_known.then(|| format!("{}/{path}", spec.cwd)),
        }
    }

    fn is_ignored(&self, path: &str) -> bool {
        let is_plain = self.record.spec.group.is_none() && !path.contains("..");
        is_plain && (self.rules()).ignores(path.trim_start_matches('/').as_bytes(), false)
    }
}

/// The changes that the note of a tunnel stands for.
pub(crate) const TUNNEL: &str = "the state of a server that a client has used through a port";
pub const DETACHED: &str = "a command that its client had left to go on";
