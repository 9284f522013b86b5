//! Maps the members of a sandbox to names and paths, without IO. A plain sandbox has one member,
//! whose root is the top of its files. A group has a directory for each service there.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tidepool_proto::api::PathChange;
use tidepool_runtime::{SandboxName, SandboxSpec};
use tidepool_scheduler_core::groups::volumes::{VOLUMES_DIR, list_bound, locate_source};
use tidepool_scheduler_core::groups::{GroupSpec, find_default};
use tidepool_scheduler_core::merge::{EditAction, Merge};

use crate::error::{HostError, Result};

#[derive(Clone)]
pub(crate) struct Layout {
    /// `None` for a plain sandbox. The limits in it may be older than the last resize.
    pub(crate) group: Option<Arc<GroupSpec>>,
}

impl Layout {
    pub(crate) fn of(spec: &SandboxSpec) -> Self {
        let group = spec.group.clone().map(Arc::from);
        Self { group }
    }

    pub(crate) fn count_members(&self) -> usize {
        self.group.as_ref().map_or(1, |plan| plan.services().len())
    }

    pub(crate) fn find_default(&self) -> usize {
        (self.group.as_ref()).map_or(0, |plan| find_default(&plan.group))
    }

    pub(crate) fn name_service(&self, position: usize) -> Option<&str> {
        Some(&self.group.as_ref()?.services()[position].name)
    }

    /// A plain member has the name of its sandbox's claim.
    pub(crate) fn name_member(&self, claim: &SandboxName, position: usize) -> Result<SandboxName> {
        match self.group {
            Some(_) => Ok(claim.name_member(&position.to_string())?),
            None => Ok(claim.clone()),
        }
    }

    /// Puts the name of its service before a line about a member.
    pub(crate) fn label_line(&self, position: usize, line: String) -> String {
        match self.name_service(position) {
            Some(service) => format!("{service}: {line}"),
            None => line,
        }
    }

    /// Joins the lines of those members that have a line.
    pub(crate) fn join_lines(&self, lines: impl Iterator<Item = Option<String>>) -> Option<String> {
        let label =
            |(position, line): (usize, Option<String>)| Some(self.label_line(position, line?));
        let lines = Vec::from_iter(lines.enumerate().filter_map(label));
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    pub(crate) fn label_error(&self, position: usize, error: HostError) -> HostError {
        match self.name_service(position) {
            Some(service) => error.context(format!("service {service}")),
            None => error,
        }
    }

    /// Lists the sources of the volumes that a member mounts, relative to the top of the files.
    pub(crate) fn list_sources(&self, position: usize) -> Vec<PathBuf> {
        let plan = self.group.iter();
        let mounts = plan.flat_map(|plan| list_bound(&plan.group, position));
        mounts.map(locate_source).collect()
    }

    /// Selects the changes of a member's root. Returns `None` if a volume of the member has
    /// changed: links in an image can put a volume at any path, so the paths would not tell.
    pub(crate) fn select_changes(
        &self,
        position: usize,
        changes: &[PathChange],
    ) -> Option<Vec<PathChange>> {
        let Some(plan) = &self.group else {
            return Some(changes.to_vec());
        };
        let mounts = list_bound(&plan.group, position).into_iter();
        let mut volumes = mounts.map(|own| Path::new(VOLUMES_DIR).join(&own.volume));
        let root = Path::new(&plan.services()[position].name);
        (volumes.all(|dir| select_below(changes, &dir).is_empty()))
            .then(|| select_below(changes, root))
    }

    /// Splits a merge by the members whose roots it edits. `None` stands for the volumes.
    pub(crate) fn split_merge(&self, merge: &Merge) -> Result<Vec<(Option<usize>, Merge)>> {
        let Some(plan) = &self.group else {
            return Ok(vec![(Some(0), merge.clone())]);
        };
        let mut parts = vec![(None, merge.select_below(VOLUMES_DIR.as_bytes()))];
        for (position, service) in plan.services().iter().enumerate() {
            self.check_sources_stay(position, merge)?;
            parts.push((Some(position), merge.select_below(service.name.as_bytes())));
        }
        parts.retain(|(_, part)| !part.edits.is_empty());
        Ok(parts)
    }

    /// A mount would keep showing the file that a merge replaces.
    fn check_sources_stay(&self, position: usize, merge: &Merge) -> Result<()> {
        let sources = self.list_sources(position);
        let edits = merge.edits.iter();
        let mut replaced = edits.filter(|edit| !matches!(edit.action, EditAction::SetMeta(_)));
        let is_mounted = |path: &str| sources.iter().any(|source| source.starts_with(path));
        let Some(edit) = replaced.find(|edit| is_mounted(&edit.change.path)) else {
            return Ok(());
        };
        let text = format!(
            "it mounts {}, which the merge would replace or remove; first make that path the same \
             in both sandboxes",
            edit.change.path
        );
        Err(self.label_error(position, HostError::conflict(text)))
    }
}

/// Selects the changes at and below a directory, with paths relative to it.
pub(crate) fn select_below(changes: &[PathChange], dir: &Path) -> Vec<PathChange> {
    let select = |change: &PathChange| {
        let rest = Path::new(change.path.trim_start_matches('/')).strip_prefix(dir);
        Some(PathChange {
            path: rest.ok()?.to_str()?.to_owned(),
            ..change.clone()
        })
    };
    changes.iter().filter_map(select).collect()
}
