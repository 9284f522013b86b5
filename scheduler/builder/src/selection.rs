//! Selects files in a tree, for `COPY`, `ADD` and bind mounts.

use tidepool_dockerfile::patterns::{Pattern, Rules, Verdict, clean_path, has_wildcards};
use tidepool_fs::ChunkSource;
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};

use crate::error::{BuildError, Result};
use crate::trees::paths::{Names, OpenTree, split_path};
use crate::trees::{Node, check_depth};

/// A file or directory to copy.
#[derive(Clone)]
pub(crate) struct Selected {
    pub(crate) name: Vec<u8>,
    pub(crate) node: Node,
}

/// Selects the files that match a pattern, and follows links to them. Only a pattern with
/// wildcards may match nothing.
pub(crate) fn select_matches(tree: &mut OpenTree<'_>, pattern: &str) -> Result<Vec<Selected>> {
    let cleaned = clean_path(pattern);
    let parts: Vec<&str> = cleaned.split('/').collect();
    let Some(first) = parts.iter().position(|part| has_wildcards(part)) else {
        return Ok(vec![select_followed(tree, pattern)?]);
    };
    let mut paths = vec![tree.resolve_path(&split_path(parts[..first].join("/").as_bytes()))?];
    // From the first wildcard on, only the last name may be a link.
    for part in &parts[first..] {
        let matcher = Pattern::for_name(part)?;
        for dir in std::mem::take(&mut paths) {
            let mut names = tree.list_names(&dir)?;
            names.retain(|name| matcher.is_match(name));
            let join = |name| dir.iter().cloned().chain([name]).collect::<Names>();
            paths.extend(names.into_iter().map(join));
        }
    }
    paths
        .iter()
        .filter_map(|path| follow_path(tree, path).transpose())
        .collect()
}

/// Selects the root, or the directory before a `/./`, with only the matches below it.
pub(crate) fn select_with_parents(tree: &mut OpenTree<'_>, pattern: &str) -> Result<Vec<Selected>> {
    if !has_wildcards(pattern) {
        select_path(tree, &clean_path(pattern))?;
    }
    let (top, below) = pattern.split_once("/./").unwrap_or(("/", pattern));
    let (mut selected, below) = (select_matches(tree, top)?, clean_path(below));
    if below != "/" {
        let filter = Filter {
            rules: &Rules::new([below.as_str()])?,
            keeps_matches: true,
        };
        for dir in &mut selected {
            filter.apply(tree.source, &mut dir.node, &[], &Verdict::default())?;
        }
    }
    Ok(selected)
}

/// Selects the file to which a path leads.
pub(crate) fn select_followed(tree: &mut OpenTree<'_>, path: &str) -> Result<Selected> {
    let names = split_path(clean_path(path).as_bytes());
    follow_path(tree, &names)?.ok_or_else(|| describe_absence(path))
}

fn follow_path(tree: &mut OpenTree<'_>, path: &Names) -> Result<Option<Selected>> {
    let (resolved, name) = (
        tree.resolve_path(path)?,
        path.last().cloned().unwrap_or_default(),
    );
    Ok(tree
        .find_node(&resolved)?
        .cloned()
        .map(|node| Selected { name, node }))
}

/// Selects the file at a path, even if it is a link.
pub(crate) fn select_path(tree: &mut OpenTree<'_>, path: &str) -> Result<Selected> {
    let names = tree.resolve_parent(&split_path(path.as_bytes()))?;
    let node = tree.find_node(&names)?.cloned();
    Ok(Selected {
        name: names.last().cloned().unwrap_or_default(),
        node: node.ok_or_else(|| describe_absence(path))?,
    })
}

fn describe_absence(path: &str) -> BuildError {
    BuildError::invalid(format!(
        "there is no {path:?} to copy; is it outside of the context, or in .dockerignore?"
    ))
}

impl Selected {
    /// Hashes names, metadata and contents, but no times: a new checkout keeps the cache.
    pub(crate) fn compute_digest(&mut self, source: &mut dyn ChunkSource) -> Result<String> {
        let mut hasher = blake3::Hasher::new();
        let top = &self.name;
        self.node.walk(source, &mut |name, depth, node| {
            let entry = Entry {
                name: if depth == 0 { top.clone() } else { name.into() },
                meta: Meta {
                    mtime_s: 0,
                    mtime_ns: 0,
                    ..node.meta.clone()
                },
                kind: match &node.kind {
                    Kind::Dir { .. } => Kind::Dir { children: None },
                    other => other.clone(),
                },
            };
            let entries = vec![entry];
            hasher.update(&(depth as u64).to_le_bytes());
            hasher.update(&[node.is_only_parent.into()]);
            hasher.update(&TreeNode { entries }.encode());
        })?;
        Ok(hasher.finalize().to_string())
    }

    /// Leaves out the paths below a directory that match.
    pub(crate) fn exclude_paths(
        &mut self,
        source: &mut dyn ChunkSource,
        rules: &Rules,
    ) -> Result<()> {
        let filter = Filter {
            rules,
            keeps_matches: false,
        };
        filter.apply(source, &mut self.node, &[], &Verdict::default())
    }
}

struct Filter<'a> {
    rules: &'a Rules,
    keeps_matches: bool,
}

impl Filter<'_> {
    /// Removes the unwanted entries below a directory, but for the parents of wanted ones.
    fn apply(
        &self,
        source: &mut dyn ChunkSource,
        dir: &mut Node,
        names: &[&[u8]],
        of_dir: &Verdict,
    ) -> Result<()> {
        check_depth(names.len())?;
        for (name, mut child) in std::mem::take(dir.open(source)?) {
            let path = [names, &[&name[..]]].concat();
            let verdict = self.rules.judge_path(&path.join(&b'/'), of_dir);
            self.apply(source, &mut child, &path, &verdict)?;
            child.is_only_parent |= verdict.is_match != self.keeps_matches;
            if !child.is_only_parent || !child.open(source)?.is_empty() {
                dir.open(source)?.insert(name, child);
            }
        }
        Ok(())
    }
}
