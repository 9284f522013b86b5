//! The last step of a turn: keeping its observation for the next one, and recalling it there.

use std::collections::HashSet;
use std::sync::Arc;

use tidepool_fs::TreeIndex;
use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::{Baseline, Observation};
use tidepool_inspector::summary::merge_file_effects;
use tidepool_proto::ChunkName;
use tidepool_scheduler_core::capture_policy::ProcessPlan;

use crate::backend::capturer::CaptureRequest;
use crate::container::capture::ContainerCapture;
use crate::container::ignored_changes::IgnoredChanges;
use crate::container::observe::summarize_effects;
use crate::container::observed::ObservedContainer;
use crate::error::Result;

impl ObservedContainer {
    /// Completes the first reading after a restore.
    pub(crate) async fn add_early_changes(&mut self, effects: FileEffects) -> FileEffects {
        match self.early_changes.take() {
            Some(early) => merge_file_effects(&early.finish().await, effects),
            None => effects,
        }
    }

    /// Returns the index on which a turn's capture may build: `last`, or that of the checkpoint.
    /// Adds the files that the capture has to read again to the observation.
    pub(crate) async fn choose_index(
        &mut self,
        last: Option<Arc<TreeIndex>>,
        request: &CaptureRequest<'_>,
        observation: &mut Observation,
    ) -> Result<Option<Arc<TreeIndex>>> {
        let Some(index) = last else {
            let reason = "the last look at the files is not known".into();
            observation.files = FileEffects::Everything { reason };
            return Ok(None);
        };
        if self.ignored.is_none() {
            return Ok(Some(index));
        }
        let effects = summarize_effects(observation, self, request);
        let plan = request.turn.decide(effects);
        if !plan.verdict.files() && plan.processes != ProcessPlan::Dump {
            return Ok(Some(index));
        }
        self.secure_index(index, request, observation).await
    }

    /// As [`Self::choose_index`], for a capture that is certain to read files.
    pub(crate) async fn secure_index(
        &mut self,
        index: Arc<TreeIndex>,
        request: &CaptureRequest<'_>,
        observation: &mut Observation,
    ) -> Result<Option<Arc<TreeIndex>>> {
        let Some(ignored) = &self.ignored else {
            return Ok(Some(index));
        };
        if ignored.pin_chunks(request.upload).await? {
            return Ok(Some(index));
        }
        observation.files = merge_file_effects(&observation.files, ignored.effects.clone());
        self.ignored = None;
        Ok(self.committed_index.clone())
    }

    /// Keeps what a committed turn saw, for the next one to compare with.
    ///
    /// `index` is the tree index from before the turn. `ignored_chunks` has the chunks of the
    /// upload if only ignorable files changed, so that the checkpoint keeps its old files.
    pub(crate) async fn remember(
        &mut self,
        capture: ContainerCapture,
        index: Option<Arc<TreeIndex>>,
        ignored_chunks: Option<HashSet<ChunkName>>,
    ) -> Result<()> {
        let observation = capture.observation;
        self.mark = observation.mark;
        self.index = match capture.files {
            Some(files) => {
                let index = Arc::new(files.captured.index);
                if let Some(large_files) = &self.large_files {
                    large_files.lock().accept_capture(&index);
                }
                let (effects, captures) = match self.ignored.take() {
                    Some(earlier) => (
                        merge_file_effects(&earlier.effects, observation.files),
                        earlier.captures + 1,
                    ),
                    None => (observation.files, 1),
                };
                self.ignored = ignored_chunks.map(|chunks| IgnoredChanges {
                    effects,
                    chunks,
                    captures,
                });
                if self.ignored.is_none() {
                    self.committed_index = Some(index.clone());
                }
                // Without an index, the next turn scans the whole upper.
                (!files.rearm_failed).then_some(index)
            }
            None => index,
        };
        if capture.kept_dump_at.is_some() {
            // The old baseline stays, so that the servers count as changed until their next dump.
            return Ok(());
        }
        if capture.dumped || capture.processes.is_none() {
            self.watched_dump = capture.watched_dump;
        }
        self.baseline = Baseline {
            tasks: match capture.settling {
                // `None` if a thread may have run since the thaw: processes then count as changed.
                Some(settling) => settling.await?,
                None => Some(observation.tasks),
            },
            memory: Some(observation.memory),
            ipc: observation.ipc,
            around: Some(observation.around),
        };
        Ok(())
    }
}
