//! The last step of a turn: keeping its observation for the next one.

use std::sync::Arc;

use tidepool_fs::TreeIndex;
use tidepool_inspector::observation::Baseline;

use crate::error::Result;
use crate::sandbox::RunningSandbox;
use crate::turn::capture::Capture;

impl RunningSandbox {
    /// Keeps what a committed turn saw, for the next one to compare with.
    ///
    /// `index` is the tree index from before the turn. `checkpoint_stays` is set if only ignorable
    /// files changed, so that the checkpoint keeps its old files.
    pub(crate) async fn remember(
        &mut self,
        capture: Capture,
        index: Option<Arc<TreeIndex>>,
        checkpoint_stays: bool,
    ) -> Result<()> {
        if capture.dumped {
            self.jobs.mark_dumped();
        } else if capture.processes.is_none() {
            self.jobs.mark_dropped();
        }
        let observation = capture.observation;
        self.index = match capture.files {
            Some(files) => {
                let index = Arc::new(files.captured.index);
                if !checkpoint_stays {
                    self.committed_index = Some(index.clone());
                }
                // Without an index, the next turn scans the whole upper.
                (!files.rearm_failed).then_some(index)
            }
            None => index,
        };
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
