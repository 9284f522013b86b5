//! Compares two checkpoints in pages, by paths and by lines. The API calls this. It reads only the
//! store, so any host answers, also during a failover.

use std::time::{Duration, Instant};

use similar::{Algorithm, capture_diff_slices_deadline, group_diff_ops};
use tidepool_basics::tasks;
use tidepool_fs::{ChunkSource, SourceError, load_content, load_node, load_root};
use tidepool_proto::CheckpointId;
use tidepool_proto::api::changes::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::tree::{Content, Kind};
use tidepool_scheduler_core::changes::{VisibleRoot, list_changes};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::uses::note_use;
use crate::store::transfer::source_error;

const DEFAULT_PATHS: u32 = 100;
const DEFAULT_LINES: u32 = 200;
/// The most paths or lines in a page.
const MAX_PAGE: u32 = 1000;
const MAX_FILE_BYTES: u64 = 2 << 20;
const MAX_LINE_BYTES: usize = 4096;
const CONTEXT_LINES: usize = 3;
/// After this time, the search ends with a diff that is correct, but longer than it has to be.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// Lists a page of the paths that differ between two checkpoints.
pub(crate) async fn list_changed_paths(
    host: &Host,
    which: &SandboxRef,
    range: ChangeRange,
) -> Result<ChangePage> {
    let [(from, before), (to, after)] = resolve_both(host, which, &range.from, &range.to).await?;
    let processes_differ = before.processes != after.processes;
    let skip = range.skip.unwrap_or(0) as usize;
    let limit = range.limit.unwrap_or(DEFAULT_PATHS).min(MAX_PAGE) as usize;
    let mut source = host.store.fetcher();
    let listed = tasks::spawn_blocking(move || {
        let before = load_visible_root(&mut source, &before)?;
        let after = load_visible_root(&mut source, &after)?;
        list_changes(before, after, skip, limit + 1, |blob| {
            load_node(&mut source, blob)
        })
    });
    let mut paths = listed.await?.map_err(|e| source_error(&e))?;
    let has_more = paths.len() > limit;
    paths.truncate(limit);
    Ok(ChangePage {
        from,
        to,
        paths,
        has_more,
        processes_differ,
    })
}

/// Lists a page of the lines in which a file differs between two checkpoints.
pub(crate) async fn list_changed_lines(
    host: &Host,
    which: &SandboxRef,
    range: LineRange,
) -> Result<LinePage> {
    let [(_, before), (_, after)] = resolve_both(host, which, &range.from, &range.to).await?;
    let mut source = host.store.fetcher();
    tasks::spawn_blocking(move || compare_file(&mut source, &before, &after, &range)).await?
}

async fn resolve_both(
    host: &Host,
    which: &SandboxRef,
    from: &str,
    to: &str,
) -> Result<[(CheckpointId, Manifest); 2]> {
    let sandbox = host.sandboxes.look_up(which).await?;
    note_use(host, sandbox.id).await?;
    sandbox.wait_for_deferred_checkpoint().await;
    let from = host.store.resolve_checkpoint(sandbox.id, from).await?;
    Ok([from, host.store.resolve_checkpoint(sandbox.id, to).await?])
}

pub(super) fn load_visible_root(
    source: &mut dyn ChunkSource,
    manifest: &Manifest,
) -> std::result::Result<VisibleRoot, SourceError> {
    let image = load_root(source, manifest.image)?;
    Ok(VisibleRoot::new(image, load_root(source, manifest.upper)?))
}

/// Finds the bytes to compare: those of a file, the target of a link, or none for other entries.
fn find_content(
    source: &mut dyn ChunkSource,
    manifest: &Manifest,
    path: &str,
) -> Result<Option<Content>> {
    let root = load_visible_root(source, manifest).map_err(|e| source_error(&e))?;
    let found = root.find_entry(path, |blob| load_node(source, blob));
    Ok(found.map_err(|e| source_error(&e))?.map(|kind| match kind {
        Kind::File { content, .. } => content,
        Kind::Symlink { target } => Content::Inline([&target[..], b"\n"].concat()),
        _ => Content::Inline(Vec::new()),
    }))
}

fn compare_file(
    source: &mut dyn ChunkSource,
    before: &Manifest,
    after: &Manifest,
    range: &LineRange,
) -> Result<LinePage> {
    let path = &range.path;
    let versions = [
        find_content(source, before, path)?,
        find_content(source, after, path)?,
    ];
    if versions.iter().all(Option::is_none) {
        return Err(HostError::not_found(format!(
            "neither checkpoint has the path {path:?}"
        )));
    }
    let refuse = |reason| LinePage {
        not_compared: Some(reason),
        ..LinePage::default()
    };
    if versions.iter().flatten().any(|c| c.len() > MAX_FILE_BYTES) {
        return Ok(refuse(NotCompared::TooLarge));
    }
    let mut texts = [String::new(), String::new()];
    for (text, content) in texts.iter_mut().zip(versions) {
        let Some(content) = content else { continue };
        let bytes = load_content(source, content).map_err(|e| source_error(&e))?;
        match String::from_utf8(bytes) {
            Ok(valid) if !valid.contains('\0') => *text = valid,
            _ => return Ok(refuse(NotCompared::Binary)),
        }
    }
    Ok(compare_texts(&texts[0], &texts[1], range))
}

fn compare_texts(before: &str, after: &str, range: &LineRange) -> LinePage {
    let skip = u64::from(range.skip.unwrap_or(0));
    let limit = range.limit.unwrap_or(DEFAULT_LINES).min(MAX_PAGE) as usize;
    let before: Vec<&str> = before.split_inclusive('\n').collect();
    let after: Vec<&str> = after.split_inclusive('\n').collect();
    let deadline = Some(Instant::now() + SEARCH_TIME);
    let edits = capture_diff_slices_deadline(Algorithm::Myers, &before, &after, deadline);
    let hunks = group_diff_ops(edits, CONTEXT_LINES);
    let edits = hunks.iter().flatten();
    let number = |index: Option<usize>| index.map(|index| index as u64 + 1);
    let mut page = LinePage::default();
    for line in edits.flat_map(|edit| edit.iter_changes(&before, &after)) {
        if page.total >= skip && page.lines.len() < limit {
            let text: &str = line.value();
            let mut ends = (0..=text.len().min(MAX_LINE_BYTES)).rev();
            let end = ends.find(|end| text.is_char_boundary(*end)).unwrap_or(0);
            page.lines.push(DiffLine {
                before: number(line.old_index()),
                after: number(line.new_index()),
                text: text[..end].to_owned(),
                is_cut: end < text.len(),
            });
        }
        page.total += 1;
        page.added += u64::from(line.old_index().is_none());
        page.removed += u64::from(line.new_index().is_none());
    }
    page
}
