//! Reading the files of a turn, and finding out whether a living process holds one that changed.
//! `capture.rs` and `frozen.rs` call this; merges use [`UpperReader`].

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::capture::{KnownChanges, LargeFiles, capture_changes};
use tidepool_fs::{
    CaptureError, CaptureOptions, CapturedTree, ChunkSink, ChunkSource, DirtyInode,
    IgnorableChanges, TreeIndex, find_ignorable_changes,
};
use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::Observation;
use tidepool_inspector::rearm::{self, Moment};
use tidepool_proto::DomainKey;
use tidepool_proto::api::{ChangeKind, PathChange};
use tidepool_runtime::{HeldFile, Hold};
use tidepool_scheduler_core::diff::printable;
use tidepool_scheduler_core::ignore::IgnoreRules;

use crate::backend::capturer::{CaptureRequest, MAX_CHANGES};
use crate::container::host::ContainerHost;
use crate::container::observe::is_quiet_since;
use crate::container::observed::ObservedContainer;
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

/// The outcome of reading files while the sandbox runs.
pub(crate) enum UnfrozenFiles {
    Consistent(Box<CapturedFiles>),
    /// A living process may hold a file that changed.
    Held,
    /// Something ran or changed meanwhile.
    Disturbed,
}

/// The subject of a capture, for all its steps.
#[derive(Clone, Copy)]
pub(crate) struct CaptureContext<'a> {
    pub(crate) host: &'a ContainerHost,
    pub(crate) running: &'a ObservedContainer,
    pub(crate) request: &'a CaptureRequest<'a>,
    /// The index of the last capture. Without it, all files are read.
    pub(crate) last_index: Option<&'a Arc<TreeIndex>>,
}

impl CaptureContext<'_> {
    pub(crate) async fn read_unfrozen(&self, observation: &Observation) -> Result<UnfrozenFiles> {
        let Some(files) = self.capture_files(&observation.files).await? else {
            return Ok(UnfrozenFiles::Disturbed);
        };
        // If only ignorable files changed, the previous checkpoint stays: it fits its own files.
        let held = files.ignorable.is_none()
            && observation.processes.alive > 0
            && self.may_be_held(files.changes.as_deref()).await;
        // This check comes last, so that it covers both the files and the list of held files.
        if !is_quiet_since(self.host, self.running, observation).await? {
            return Ok(UnfrozenFiles::Disturbed);
        }
        if held {
            return Ok(UnfrozenFiles::Held);
        }
        Ok(UnfrozenFiles::Consistent(Box::new(files)))
    }

    /// Re-arms mapped files and captures the upper: the dirty inodes if they are known, else all of
    /// it. None if a file changed while it was read.
    pub(crate) async fn capture_files(
        &self,
        effects: &FileEffects,
    ) -> Result<Option<CapturedFiles>> {
        let mappers = vec![(self.running.dir.upper(), self.list_other_pids().await?)];
        self.capture_mapped_files(effects, mappers).await
    }

    /// As [`Self::capture_files`]. `mappers` has the own files and the processes of each container.
    pub(crate) async fn capture_mapped_files(
        &self,
        effects: &FileEffects,
        mappers: Vec<(PathBuf, Vec<i32>)>,
    ) -> Result<Option<CapturedFiles>> {
        let mut reader = UpperReader::new(self.host, self.running, self.last_index.cloned());
        reader.rules = self.request.choose_rules();
        let (effects, mut sink) = (effects.clone(), self.request.upload.sink());
        tasks::spawn_blocking(move || {
            // A change in the same clock tick as an earlier one raises no event. So this tick has
            // to end before later changes can be trusted to show.
            let tick = Moment::now();
            let mut rearm_failed = false;
            for (upper, pids) in &mappers {
                rearm_failed |= !rearm_mapped_files(upper, pids)?;
            }
            let Some(captured) = reader.read_upper(&effects, &mut sink)? else {
                return Ok(None);
            };
            tick.outlast();
            Ok(Some(reader.compare(captured, rearm_failed)))
        })
        .await?
    }

    /// Lists the processes besides init.
    pub(crate) async fn list_other_pids(&self) -> Result<Vec<i32>> {
        let processes = self
            .host
            .runtime
            .resources()
            .processes(&self.running.name)
            .await;
        let pids = processes
            .map_err(HostError::from)?
            .into_iter()
            .map(|p| p.pid);
        let is_init = |pid: &i32| *pid as u32 == self.running.init_pid;
        Ok(pids.filter(|pid| !is_init(pid)).collect())
    }

    pub(crate) async fn list_held_files(&self) -> Result<Vec<HeldFile>> {
        let pids = self.list_other_pids().await?;
        let (runtime, name) = (self.host.runtime.clone(), self.running.name.clone());
        tasks::spawn_blocking(move || {
            let watched = runtime.list_watched_files(&name);
            let mut held = watched.context("listing the files that processes watch")?;
            for pid in pids {
                let files = tidepool_runtime::open_files(pid);
                held.extend(files.context("listing the files that a process holds")?);
            }
            Ok(held)
        })
        .await?
    }

    /// Returns whether a living process holds a file that changed. Yes if that is not known.
    pub(crate) async fn may_be_held(&self, changes: Option<&[PathChange]>) -> bool {
        match (changes, self.list_held_files().await) {
            (Some(changes), Ok(held)) => held.iter().any(|file| is_touched(file, changes)),
            _ => true,
        }
    }
}

/// Reads the files of one sandbox.
pub(crate) struct UpperReader {
    upper: PathBuf,
    key: DomainKey,
    last_index: Option<Arc<TreeIndex>>,
    committed_index: Option<Arc<TreeIndex>>,
    large_files: Option<Arc<Mutex<LargeFiles>>>,
    recipes: Fetcher,
    /// `None` if no change is ignorable.
    rules: Option<IgnoreRules>,
}

impl UpperReader {
    pub(crate) fn new(
        host: &ContainerHost,
        running: &ObservedContainer,
        last_index: Option<Arc<TreeIndex>>,
    ) -> Self {
        Self {
            upper: running.dir.upper(),
            key: host.store.key.clone(),
            last_index,
            committed_index: running.committed_index.clone(),
            large_files: running.large_files.clone(),
            recipes: host.store.fetcher(),
            rules: None,
        }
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

    /// Compares captured files with those of the last checkpoint.
    fn compare(&self, captured: CapturedTree, rearm_failed: bool) -> CapturedFiles {
        let committed = self.committed_index.as_deref();
        let changes = committed.map(|c| captured.index.changes_since(c, MAX_CHANGES));
        let find_ignorable = |(committed, rules): (&TreeIndex, &IgnoreRules)| {
            let ignores = |path: &[u8], dir: bool| rules.ignores(path, dir);
            find_ignorable_changes(committed, &captured.index, &ignores)
        };
        CapturedFiles {
            changes: changes.filter(|c| !c.truncated).map(|c| c.changes),
            ignorable: committed.zip(self.rules.as_ref()).and_then(find_ignorable),
            captured,
            rearm_failed,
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

/// Returns whether a held file itself changed, or a directory above it came or went.
pub(crate) fn is_touched(held: &HeldFile, changes: &[PathChange]) -> bool {
    if held.has_other_name {
        // A restore needs the other name too, and any changed path may be that name.
        return !changes.is_empty();
    }
    let stands_there = matches!(held.hold, Hold::WorkingDirectory | Hold::Root);
    if held.deleted && !stands_there && changes.iter().any(|c| c.change == ChangeKind::Removed) {
        // A removed path may be the name that the file had when its process was dumped.
        return true;
    }
    // Escaped as the paths of changes are.
    let held_path = PathBuf::from(printable(held.path.as_os_str().as_bytes()));
    // A directory's metadata changes with its contents. That does not affect a process that only
    // uses it as its working directory or root.
    changes.iter().any(|c| {
        let path = Path::new("/").join(c.path.trim_start_matches('/'));
        if path == held_path {
            held.deleted || !stands_there || c.change != ChangeKind::Metadata
        } else {
            let came_or_went = matches!(c.change, ChangeKind::Added | ChangeKind::Removed);
            came_or_went && held_path.starts_with(&path)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(path: &str, hold: Hold) -> HeldFile {
        HeldFile {
            path: path.into(),
            deleted: false,
            has_other_name: false,
            hold,
        }
    }

    fn change(path: &str, change: ChangeKind) -> PathChange {
        PathChange {
            path: path.into(),
            change,
            bytes_before: 0,
            bytes_after: 0,
        }
    }

    #[test]
    fn held_file_is_touched_by_its_own_change_and_by_its_directory_coming_or_going() {
        let file = held("/srv/log/a", Hold::Program);
        assert!(is_touched(
            &file,
            &[change("srv/log/a", ChangeKind::Modified)]
        ));
        assert!(is_touched(&file, &[change("/srv", ChangeKind::Removed)]));
        assert!(is_touched(&file, &[change("srv/log", ChangeKind::Added)]));
        assert!(!is_touched(
            &file,
            &[change("srv/log", ChangeKind::Metadata)]
        ));
        assert!(!is_touched(
            &file,
            &[
                change("srv/lo", ChangeKind::Added),
                change("srv/log/b", ChangeKind::Modified)
            ]
        ));
        let cwd = held("/srv", Hold::WorkingDirectory);
        assert!(!is_touched(&cwd, &[change("srv", ChangeKind::Metadata)]));
        assert!(is_touched(&cwd, &[change("srv", ChangeKind::Removed)]));
        // The directory was renamed, and the process went with it.
        assert!(is_touched(&cwd, &[change("srv", ChangeKind::Added)]));
        let gone = HeldFile {
            deleted: true,
            ..held("/srv", Hold::WorkingDirectory)
        };
        assert!(is_touched(&gone, &[change("srv", ChangeKind::Metadata)]));
        let linked = HeldFile {
            has_other_name: true,
            ..held("/srv/one", Hold::Program)
        };
        assert!(is_touched(
            &linked,
            &[change("etc/two", ChangeKind::Removed)]
        ));
        let without_name = HeldFile {
            deleted: true,
            ..held("/srv/one", Hold::Program)
        };
        assert!(is_touched(
            &without_name,
            &[change("etc/two", ChangeKind::Removed)]
        ));
        assert!(!is_touched(
            &without_name,
            &[change("etc/two", ChangeKind::Added)]
        ));
        let odd = held("/srv/a\\b", Hold::Program);
        assert!(is_touched(
            &odd,
            &[change(r"srv/a\\b", ChangeKind::Modified)]
        ));
    }
}
