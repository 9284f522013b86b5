//! Keeps the last dump for a turn that cannot have touched the dumped processes, its *servers*.
//! `frozen.rs` begins the watch, and `capture.rs` asks. See `docs/design/101-untouched-servers.md`.

use std::time::Instant;

use tidepool_basics::tasks;
use tidepool_inspector::TouchWatch;
use tidepool_scheduler_core::capture_policy::ProcessDemand;
use tidepool_scheduler_core::untouched::{SinceDump, find_dump_reason};

use crate::backend::capturer::{CaptureRequest, UntouchedServers};
use crate::container::files::CapturedFiles;
use crate::container::member::held::is_touched;
use crate::container::member::{ObservedMember, WatchedDump};
use crate::container::observed::{CaptureContext, Look};
use crate::error::Result;

/// The outcome of an attempt to keep the last dump.
pub(crate) enum Keeping {
    Kept {
        /// None if no file had to be read.
        files: Option<Box<CapturedFiles>>,
        dumped_at: Instant,
    },
    /// The servers need a dump, for this reason.
    Refused(String),
}

impl ObservedMember {
    /// Returns the last dump if nothing speaks against it so far, or else the reason.
    fn find_untouched_dump(&self) -> Result<&WatchedDump, String> {
        let dump = match &self.watched_dump {
            Some(Ok(dump)) => dump,
            Some(Err(why)) => return Err(format!("no watch: {why}")),
            None => return Err("no dump of them is watched yet".into()),
        };
        let reason = find_dump_reason(SinceDump {
            age: dump.at.elapsed(),
            cpu_time: dump.watch.read_cpu_time(),
            touch: dump.watch.find_touch(),
        });
        reason.map_or(Ok(dump), Err)
    }

    /// Returns whether this turn is certain to dump if a process has run.
    pub(crate) fn dumps_if_ran(&self, request: &CaptureRequest<'_>) -> bool {
        let may_keep =
            request.untouched == UntouchedServers::Keep && self.find_untouched_dump().is_ok();
        let is_wanted = matches!(
            request.processes,
            ProcessDemand::Required | ProcessDemand::IfPossible
        );
        is_wanted && !may_keep
    }

    /// Ignorable files count too, since a server may have changed them through a mapping.
    async fn holds_changed_file(&self, dump: &WatchedDump, files: &CapturedFiles) -> bool {
        let Some(changes) = files.changes.as_deref() else {
            return true;
        };
        // A restore needs the files of the dump. Only today's list shows which lost their names.
        !changes.is_empty()
            && (dump.held.iter().any(|file| is_touched(file, changes))
                || self.may_hold(changes).await)
    }
}

impl CaptureContext<'_> {
    /// Loads the probes at their first use, which must not lengthen a freeze.
    pub(crate) async fn prepare_watch(&self) -> Result<()> {
        if self.request.untouched != UntouchedServers::Dump {
            let inspector = self.sandbox.host.inspector.clone();
            tasks::spawn_blocking(move || inspector.prepare_touch_watches()).await?;
        }
        Ok(())
    }

    /// Begins to watch the servers that were just dumped and are still frozen, if there are any.
    pub(crate) async fn watch_dump(&self, look: &Look) -> Option<Result<WatchedDump, String>> {
        let ([member], [seen]) = (&self.sandbox.members[..], &look.members[..]) else {
            return None;
        };
        if seen.processes.alive == 0 || self.request.untouched == UntouchedServers::Dump {
            return None;
        }
        let inspector = self.sandbox.host.inspector.clone();
        let dumped = seen.clone();
        let (slot, init_pid) = (member.slot, member.init_pid);
        let begin = move || TouchWatch::begin(&inspector, slot, init_pid, &dumped);
        let (watch, held) = tokio::join!(tasks::spawn_blocking(begin), member.list_held_files());
        let describe = || {
            Ok(WatchedDump {
                at: Instant::now(),
                watch: watch.map_err(|e| e.to_string())??,
                held: held.map_err(|e| e.to_string())?,
            })
        };
        Some(describe())
    }

    /// Reads the changed files beside the running servers, if those are untouched.
    #[tracing::instrument(name = "untouched", level = "debug", skip_all)]
    pub(crate) async fn try_to_keep_dump(&self, look: &Look, needs_files: bool) -> Result<Keeping> {
        let refuse = |why: &str| Ok(Keeping::Refused(why.into()));
        let ([member], [observation]) = (&self.sandbox.members[..], &look.members[..]) else {
            return refuse("other services may have touched them");
        };
        let dump = match member.find_untouched_dump() {
            Ok(dump) => dump,
            Err(why) => return refuse(&why),
        };
        if let Some(change) = dump.watch.find_change(observation) {
            return refuse(&change);
        }
        let mut files = None;
        if needs_files {
            let Some(read) = self.capture_files(&look.files).await? else {
                return refuse("a file changed while it was read");
            };
            if member.holds_changed_file(dump, &read).await {
                return refuse("one of them may hold or watch a changed file");
            }
            let activity = member.read_activity_since(observation.mark, observation.tasks.clone());
            let activity = activity.await?;
            if activity.dirtied || activity.process_events {
                return refuse("the sandbox changed while its files were read");
            }
            let touch = match read.changes.as_deref() {
                Some([]) => dump.watch.find_touch(),
                _ => dump.watch.find_touch_by_files(),
            };
            if let Some(touch) = touch {
                return refuse(&touch);
            }
            files = Some(Box::new(read));
        }
        let dumped_at = dump.at;
        Ok(Keeping::Kept { files, dumped_at })
    }
}
