//! Makes a patch between two checkpoints, for `git apply`. The API calls this. It reads the
//! store, so any host answers, and a sleeping sandbox does not wake.

mod fork_identity;
mod git_format;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_fs::{ChunkSource, SourceError, load_content, load_node};
use tidepool_proto::api::changes::{LeftOutPath, LeftOutReason, Patch, PatchQuery};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::strip_team;
use tidepool_proto::tree::Kind;
use tidepool_proto::{CheckpointId, ErrorKind};
use tidepool_scheduler_core::changes::VisibleRoot;
use tidepool_scheduler_core::diff::printable;
use tidepool_scheduler_core::groups::GroupSpec;
use tidepool_scheduler_core::groups::volumes::{VOLUMES_DIR, list_bound, locate_source};
use tidepool_scheduler_core::ignore::IgnoreRules;
use tidepool_scheduler_core::patch_paths::{GitFile, GitMode, PatchChange, select_changes};

use self::fork_identity::ForkIdentity;
use self::git_format::{Version, format_change};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::changes::load_visible_root;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::operations::present::{Access, save_present};
use crate::operations::uses::note_use;
use crate::sandbox::Sandbox;
use crate::store::transfer::source_error;

const MAX_PATCH_BYTES: u32 = 32 << 20;
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The most bytes of all versions that one request loads.
const MAX_COMPARED_BYTES: u64 = 512 << 20;
const MAX_PATHS: usize = 50_000;
const MAX_LEFT_OUT: usize = 1000;
/// The time in which a request looks for the shortest diffs, for one file and for all files.
const FILE_SEARCH_TIME: Duration = Duration::from_secs(2);
const PATCH_SEARCH_TIME: Duration = Duration::from_secs(30);
/// How long a request waits for the checkpoint of a journaled turn.
const CHECKPOINT_TIME: Duration = Duration::from_secs(10);
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn make_patch(
    host: &Arc<Host>,
    which: &SandboxRef,
    query: PatchQuery,
    access: Access,
) -> Result<Patch> {
    let exclude = IgnoreRules::new(query.exclude.as_deref().unwrap_or_default().lines());
    let exclude = exclude.map_err(HostError::invalid)?;
    let sandbox = host.sandboxes.look_up(which).await?;
    let dir = query.dir.unwrap_or_else(|| "/".into());
    let dir = locate_dir(&sandbox, dir)?;
    note_use(host, sandbox.id).await?;
    sandbox.wait_for_deferred_checkpoint().await;
    let store = &host.store;
    let (from, before) = store.resolve_checkpoint(sandbox.id, &query.from).await?;
    let has_newer_changes = query.to.is_none() && save_present(host, &sandbox, access).await;
    let (to, after) = match &query.to {
        Some(to) => store.resolve_checkpoint(sandbox.id, to).await?,
        None => wait_for_newest_checkpoint(host, &sandbox).await?,
    };
    let max_bytes = query.max_bytes.unwrap_or(u32::MAX).min(MAX_PATCH_BYTES);
    let is_from_parent = sandbox.record.is_inherited(&before);
    let mut writer = PatchWriter {
        patch: Patch {
            from,
            to,
            text: String::new(),
            files: 0,
            left_out: Vec::new(),
            is_complete: true,
            has_newer_changes,
        },
        max_bytes: max_bytes as usize,
        takes_binary: query.binary.unwrap_or(true),
        new_identity: is_from_parent.then(|| describe_identity(&sandbox, &dir)),
        compared_bytes: 0,
        deadline: Instant::now() + PATCH_SEARCH_TIME,
    };
    let mut source = store.fetcher();
    let written = tasks::spawn_blocking(move || -> Result<Patch> {
        let dirs = open_dirs(&mut source, [&before, &after], &dir)?;
        let added = writer.add_changes(&mut source, dirs, &exclude);
        added.map_err(|e| source_error(&e))?;
        Ok(writer.patch)
    });
    written.await?
}

fn describe_identity(fork: &Sandbox, dir: &str) -> ForkIdentity {
    let top = Path::new("/");
    ForkIdentity {
        hostname: strip_team(&fork.record.name).to_owned(),
        dir: dir.into(),
        roots: match &fork.record.spec.group {
            Some(plan) => Vec::from_iter(plan.services().iter().map(|own| top.join(&own.name))),
            None => vec![top.to_owned()],
        },
    }
}

/// Finds the state after the newest turn. If that turn is only journaled, another host may still
/// be taking its checkpoint.
async fn wait_for_newest_checkpoint(
    host: &Host,
    sandbox: &Sandbox,
) -> Result<(CheckpointId, Manifest)> {
    let newest = host.store.newest_turn(sandbox.id).await?;
    let Some(journaled) = newest.filter(|turn| turn.rerun().is_some()) else {
        return find_newest_checkpoint(host, sandbox).await;
    };
    let (turn, until) = (
        format!("@{}", journaled.turn.0),
        Instant::now() + CHECKPOINT_TIME,
    );
    loop {
        match host.store.resolve_checkpoint(sandbox.id, &turn).await {
            Err(e) if e.kind == ErrorKind::NotFound && Instant::now() < until => {}
            found => return found,
        }
        tokio::time::sleep(CHECKPOINT_PAUSE).await;
    }
}

/// Returns the place of a directory in the checkpoints. Refuses a directory whose patch would be
/// empty although its files may have changed.
fn locate_dir(sandbox: &Sandbox, dir: String) -> Result<String> {
    if !dir.starts_with('/') {
        let text = format!("the directory {dir:?} is not an absolute path, such as /code");
        return Err(HostError::invalid(text));
    }
    if let Some(plan) = &sandbox.record.spec.group {
        return locate_dir_of_group(plan, dir);
    }
    let mut mounts = sandbox.record.spec.mounts.iter();
    match mounts.find(|mount| Path::new(&dir).starts_with(&mount.target)) {
        Some(_) => Err(HostError::invalid(format!(
            "{dir} is mounted from the host, so no checkpoint has its files"
        ))),
        None => Ok(dir),
    }
}

/// The checkpoint of a group has a directory for each service, and one for the mounted volumes.
fn locate_dir_of_group(plan: &GroupSpec, dir: String) -> Result<String> {
    let path = dir.trim_start_matches('/');
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    if first.is_empty() || first == VOLUMES_DIR {
        return Ok(dir);
    }
    let Some(service) = plan.services().iter().position(|s| s.name == first) else {
        let text = format!("in a group, a path begins with its service: /SERVICE{dir}");
        return Err(HostError::invalid(text));
    };
    let inside = Path::new("/").join(rest);
    let mounts = list_bound(&plan.group, service).into_iter();
    let above = mounts.filter_map(|mount| Some((mount, inside.strip_prefix(&mount.target).ok()?)));
    let Some((mount, below)) = above.max_by_key(|(mount, _)| mount.target.len()) else {
        return Ok(dir);
    };
    let mut place = Path::new("/").join(locate_source(mount));
    place.extend(below);
    Ok(place.display().to_string())
}

/// Finds a directory in both checkpoints. It counts as empty in a checkpoint that lacks it.
fn open_dirs(
    source: &mut dyn ChunkSource,
    manifests: [&Manifest; 2],
    dir: &str,
) -> Result<[VisibleRoot; 2]> {
    let path = printable(dir.as_bytes());
    let mut dirs = [None, None];
    for (found, manifest) in dirs.iter_mut().zip(manifests) {
        let root = load_visible_root(source, manifest).map_err(|e| source_error(&e))?;
        let entered = root.enter(&path, |blob| load_node(source, blob));
        *found = entered.map_err(|e| source_error(&e))?;
        let instead = match found.as_ref().and_then(VisibleRoot::kind) {
            None | Some(Kind::Dir { .. }) => continue,
            Some(Kind::Symlink { target }) => format!("a link to {}", printable(target)),
            Some(_) => "a file".into(),
        };
        let turn = manifest.turn;
        let text = format!("{path} is {instead} at turn {turn}; name a directory");
        return Err(HostError::invalid(text));
    }
    if dirs.iter().all(Option::is_none) {
        return Err(HostError::not_found(format!(
            "neither checkpoint has the directory {path}; its path must have no link and no `..`"
        )));
    }
    Ok(dirs.map(Option::unwrap_or_default))
}

/// A patch that grows within its limits.
struct PatchWriter {
    patch: Patch,
    max_bytes: usize,
    takes_binary: bool,
    /// Set if the patch begins at the first checkpoint of a fork.
    new_identity: Option<ForkIdentity>,
    compared_bytes: u64,
    deadline: Instant,
}

impl PatchWriter {
    fn add_changes(
        &mut self,
        source: &mut dyn ChunkSource,
        dirs: [VisibleRoot; 2],
        exclude: &IgnoreRules,
    ) -> std::result::Result<(), SourceError> {
        let changes = select_changes(dirs, exclude, MAX_PATHS, |blob| load_node(source, blob))?;
        for (index, (path, change)) in changes.into_iter().enumerate() {
            let refusal = match change {
                _ if index >= MAX_PATHS => Some(LeftOutReason::PatchFull),
                PatchChange::LeftOut(reason) => Some(reason),
                PatchChange::File(files) => self.add_file(source, &path, *files)?,
            };
            if let Some(reason) = refusal {
                self.leave_out(&path, reason);
            }
        }
        Ok(())
    }

    /// Adds the change of a file, or returns the reason against it.
    fn add_file(
        &mut self,
        source: &mut dyn ChunkSource,
        path: &[u8],
        files: [Option<GitFile>; 2],
    ) -> std::result::Result<Option<LeftOutReason>, SourceError> {
        // A new mode alone needs no bytes, however large the file is.
        let needs_bytes = !matches!(&files, [Some(a), Some(b)]
            if a.content == b.content && ![a.mode, b.mode].contains(&GitMode::Link));
        if needs_bytes && let Some(reason) = self.admit_sizes(&files) {
            return Ok(Some(reason));
        }
        let mut versions = [None, None];
        for (version, file) in versions.iter_mut().zip(files) {
            if let Some(GitFile { mode, content }) = file {
                let bytes = needs_bytes.then(|| load_content(source, content));
                let bytes = bytes.transpose()?.unwrap_or_default();
                *version = Some(Version { mode, bytes });
            }
        }
        if let (Some(identity), [Some(old), Some(new)]) = (&self.new_identity, &versions)
            && identity.explains_change(path, old, new)
        {
            return Ok(None);
        }
        if !self.takes_binary && versions.iter().flatten().any(|v| v.as_text().is_none()) {
            return Ok(Some(LeftOutReason::Binary));
        }
        let deadline = self.deadline.min(Instant::now() + FILE_SEARCH_TIME);
        let text = format_change(path, versions[0].as_ref(), versions[1].as_ref(), deadline);
        if self.patch.text.len() + text.len() > self.max_bytes {
            return Ok(Some(LeftOutReason::PatchFull));
        }
        self.patch.files += u64::from(!text.is_empty());
        self.patch.text += &text;
        Ok(None)
    }

    /// Counts both versions as compared, or returns the reason why they must not be loaded.
    fn admit_sizes(&mut self, files: &[Option<GitFile>; 2]) -> Option<LeftOutReason> {
        let sizes = files.iter().flatten().map(|file| file.content.len());
        if sizes.clone().any(|size| size > MAX_FILE_BYTES) {
            return Some(LeftOutReason::TooLarge);
        }
        let total = self.compared_bytes + sizes.sum::<u64>();
        if total > MAX_COMPARED_BYTES {
            return Some(LeftOutReason::PatchFull);
        }
        self.compared_bytes = total;
        None
    }

    fn leave_out(&mut self, path: &[u8], reason: LeftOutReason) {
        use LeftOutReason::{EmptyDirectory, Special};
        self.patch.is_complete &= matches!(reason, EmptyDirectory | Special);
        if self.patch.left_out.len() < MAX_LEFT_OUT {
            let path = printable(path);
            self.patch.left_out.push(LeftOutPath { path, reason });
        }
    }
}
