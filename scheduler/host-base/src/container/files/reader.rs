//! Reads the changed files of a sandbox, for captures and merges.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_fs::capture::{KnownChanges, LargeFiles, capture_changes};
use tidepool_fs::{
    CaptureError, CaptureOptions, CapturedTree, ChunkSink, ChunkSource, DirtyInode,
    IgnorableChanges, TreeIndex, find_ignorable_changes,
};
use tidepool_inspector::FileEffects;
use tidepool_inspector::rearm::{self, Moment};
use tidepool_proto::DomainKey;
use tidepool_proto::api::PathChange;
use tidepool_scheduler_core::ignore::IgnoreRules;

use super::SandboxFiles;
use crate::backend::capturer::MAX_CHANGES;
use crate::container::host::ContainerHost;
use crate::error::{Context, HostError, Result};
use crate::store::transfer::Fetcher;

/// The files of a capture.
pub(crate) struct CapturedFiles {
    pub(crate) captured: CapturedTree,
    /// Paths that changed since the last checkpoint. None if they are not known or too many.
    pub(crate) changes: Option<Vec<PathChange>>,
    /// Set if only ignorable files changed since the last checkpoint.
    pub(crate) ignorable: Option<IgnorableChanges>,
    /// A mapped file may change unseen from now on, so the next capture must scan the whole upper.
    pub(crate) rearm_failed: bool,
}

/// Reads the files of one sandbox.
pub(crate) struct UpperReader {
    upper: PathBuf,
    key: DomainKey,
    last_index: Option<Arc<TreeIndex>>,
    committed_index: Option<Arc<TreeIndex>>,
    large_files: Option<Arc<Mutex<LargeFiles>>>,
    recipes: Fetcher,
}

impl UpperReader {
    pub(crate) fn new(
        host: &ContainerHost,
        files: &SandboxFiles,
        last_index: Option<Arc<TreeIndex>>,
    ) -> Self {
        Self {
            upper: files.dir.upper(),
            key: host.store.key.clone(),
            last_index,
            committed_index: files.committed_index.clone(),
            large_files: files.large_files.clone(),
            recipes: host.store.fetcher(),
        }
    }

    /// As [`Self::read_upper`], for a checkpoint. `mappers` has the own files and the processes of
    /// each member. Without `rules`, no change is ignorable.
    pub(crate) fn capture(
        mut self,
        effects: &FileEffects,
        mappers: &[(PathBuf, Vec<i32>)],
        rules: Option<&IgnoreRules>,
        sink: &mut dyn ChunkSink,
    ) -> Result<Option<CapturedFiles>> {
        // A change in the same clock tick as an earlier one raises no event. So this tick has to
        // end before later changes can be trusted to show.
        let tick = Moment::now();
        let mut rearm_failed = false;
        for (upper, pids) in mappers {
            rearm_failed |= !rearm_mapped_files(upper, pids)?;
        }
        let Some(captured) = self.read_upper(effects, sink)? else {
            return Ok(None);
        };
        tick.outlast();
        let committed = self.committed_index.as_deref();
        let changes = committed.map(|c| captured.index.changes_since(c, MAX_CHANGES));
        let find_ignorable = |(committed, rules): (&TreeIndex, &IgnoreRules)| {
            let ignores = |path: &[u8], dir: bool| rules.ignores(path, dir);
            find_ignorable_changes(committed, &captured.index, &ignores)
        };
        Ok(Some(CapturedFiles {
            changes: changes.filter(|c| !c.truncated).map(|c| c.changes),
            ignorable: committed.zip(rules).and_then(find_ignorable),
            captured,
            rearm_failed,
        }))
    }

    /// Captures the upper: only the dirty inodes if they and `last_index` are known, else all of
    /// it. Returns `None` if a file changed while it was read.
    pub(crate) fn read_upper(
        &mut self,
        effects: &FileEffects,
        sink: &mut dyn ChunkSink,
    ) -> Result<Option<CapturedTree>> {
        let dirty = match effects {
            FileEffects::Inodes(dirty) => Some(Vec::from_iter(dirty.iter().map(|d| DirtyInode {
                ino: d.ino,
                dev: d.dev,
                generation: d.generation,
            }))),
            FileEffects::Everything { .. } => None,
        };
        let mut large_files = self.large_files.as_ref().map(|files| files.lock());
        let recipes: &mut dyn ChunkSource = &mut self.recipes;
        let known = KnownChanges {
            previous: self.last_index.as_deref(),
            dirty: dirty.as_deref(),
            large_files: large_files.as_deref_mut().zip(Some(recipes)),
        };
        match capture_changes(&self.upper, &self.key, CaptureOptions::SANDBOX, known, sink) {
            Ok(captured) => Ok(Some(captured)),
            Err(CaptureError::Changed { path }) => {
                tracing::debug!(path, "a file changed while it was read");
                Ok(None)
            }
            Err(e) => Err(HostError::caused_by(e).context("capturing files")),
        }
    }
}

/// Makes the next write to each mapped file visible again. Returns false if one failed.
fn rearm_mapped_files(upper: &Path, pids: &[i32]) -> Result<bool> {
    let pids = pids.iter().map(|pid| *pid as u32);
    let failed = rearm::mapped(upper, Path::new("/"), pids);
    let failed = failed.context("re-arming mapped files")?;
    for (path, error) in &failed {
        tracing::warn!(
            path = %path.display(), %error,
            "cannot re-arm mapped file, the next turn reads all files"
        );
    }
    Ok(failed.is_empty())
}

pub(crate) fn describe_outside_writer() -> HostError {
    HostError::failed(
        "files changed while the sandbox was frozen: something outside writes to its upper",
    )
}
