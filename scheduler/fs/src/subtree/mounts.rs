//! Puts stored directories into the upper of a new sandbox, and finds them in its checkpoints.

use std::collections::{HashMap, VecDeque};

use tidepool_proto::TreeId;
use tidepool_proto::tree::{Kind, Meta, valid_name};

use super::editor::{Place, TOP, TreeEditor};
use super::files::split_names;
use super::{NO_DIRECTORY, Result, Subtree, Totals, TreeAccess, describe_unfit};
use crate::capture::link_group_of;
use crate::chunks::ChunkSource;
use crate::index::join;

/// Makes the overlay hide the image's directory of the same path.
const OPAQUE_XATTR: &[u8] = b"trusted.overlay.opaque";
/// Linux follows as many symbolic links in one path.
const MAX_LINKS: usize = 40;
const PARENT_MODE: u32 = 0o755;

/// A path of an image at which a directory can be mounted.
#[derive(Debug, Clone)]
pub struct MountPoint {
    /// No symbolic link is among them.
    names: Vec<String>,
    /// The directories that the image has along the path, beginning with its root.
    in_image: Vec<Subtree>,
    /// It lies in the upper of an overlay, which must hide the image there.
    is_opaque: bool,
}

impl MountPoint {
    /// Follows the image's symbolic links in a path. The end of the path need not exist.
    pub fn resolve(source: &mut dyn ChunkSource, image: TreeId, path: &str) -> Result<Self> {
        let (mut pending, mut links) = (VecDeque::from(split_names(path)?), 0);
        let (mut names, mut in_image) = (Vec::new(), vec![Subtree::load(source, image)?]);
        let refuse = |why| describe_unfit(path.trim_start_matches('/').as_bytes(), why);
        while let Some(name) = pending.pop_front() {
            if !valid_name(&name) {
                if name == b".." {
                    names.pop();
                    in_image.truncate(names.len() + 1);
                }
                continue;
            }
            let mut entry = None;
            if let Some(dir) = in_image.get(names.len()) {
                let mut editor = TreeEditor::new(source, dir);
                let place = editor.enter(&TOP, &name)?;
                entry = editor.get(&place).cloned();
            }
            match entry.as_ref().map(|entry| &entry.kind) {
                Some(Kind::Symlink { target }) if links < MAX_LINKS => {
                    links += 1;
                    if target.starts_with(b"/") {
                        names.clear();
                        in_image.truncate(1);
                    }
                    for name in target.rsplit(|byte| *byte == b'/') {
                        pending.push_front(name.to_vec());
                    }
                    continue;
                }
                Some(Kind::Dir { .. }) | None => {}
                Some(_) => return Err(refuse("does not lead to a directory of the image")),
            }
            in_image.extend(entry.as_ref().and_then(Subtree::of_entry));
            let name = String::from_utf8(name);
            names.push(name.map_err(|_| refuse("leads to a name that is not UTF-8"))?);
        }
        let is_opaque = true;
        Ok(Self {
            names,
            in_image,
            is_opaque,
        })
    }

    /// Names a directory among the files of a group that lies in the root of no service.
    pub fn beside_roots(names: &[&str]) -> Self {
        Self {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            in_image: Vec::new(),
            is_opaque: false,
        }
    }

    /// Returns the same place among the files of a group, where the root belongs to `service`.
    pub fn below(mut self, service: &str) -> Self {
        self.names.insert(0, service.to_owned());
        self.in_image.insert(0, Subtree::new(PARENT_MODE, 0));
        self
    }

    pub fn find_in_image(&self) -> Option<&Subtree> {
        self.in_image.get(self.names.len())
    }

    /// Returns its absolute path.
    pub fn path(&self) -> String {
        self.join_names(self.names.len())
    }

    /// Lists the directories above it that the image lacks, the outermost first.
    pub fn list_new_parents(&self) -> Vec<String> {
        let depths = self.in_image.len()..self.names.len();
        depths.map(|depth| self.join_names(depth)).collect()
    }

    /// Returns the image's own directory at this path in place of an empty one.
    pub fn fill_if_empty(&self, dir: Subtree) -> Subtree {
        (self.find_in_image().filter(|_| dir.is_empty()).cloned()).unwrap_or(dir)
    }

    fn join_names(&self, count: usize) -> String {
        format!("/{}", self.names[..count].join("/"))
    }
}

/// Builds an upper with these directories, none of which lies in another or at the root. Returns
/// it with the size of those that lie in an overlay.
pub fn build_upper(
    access: &mut TreeAccess<'_>,
    mounts: &[(MountPoint, Subtree)],
) -> Result<(TreeId, Totals)> {
    let (mut totals, mut regrouped) = (Totals::default(), Vec::new());
    for (point, dir) in mounts {
        let path = point.names.join("/");
        let counted = if point.is_opaque {
            &mut totals
        } else {
            &mut Totals::default()
        };
        regrouped.push(regroup_links(access, dir, path.as_bytes(), counted)?);
    }
    // The same mounts give the same tree, so that their sandboxes can share a disk.
    let build_parent = |dir: &Subtree| Meta {
        mode: PARENT_MODE,
        mtime_s: dir.meta.mtime_s,
        ..Meta::default()
    };
    let root = Subtree {
        meta: regrouped.first().map(build_parent).unwrap_or_default(),
        children: None,
    };
    let mut editor = TreeEditor::new(access.source, &root);
    for ((point, _), dir) in mounts.iter().zip(regrouped) {
        let mut place = TOP.clone();
        for (depth, name) in point.names.iter().enumerate() {
            if editor.get(&place).is_none() {
                let of_image = point.in_image.get(depth).map(|dir| dir.meta.clone());
                let meta = of_image.unwrap_or_else(|| build_parent(&dir));
                editor.put(&place, meta, Kind::Dir { children: None });
            }
            place = editor.enter(&place, name.as_bytes())?;
        }
        match point.is_opaque {
            true => put_opaque(&mut editor, &place, &dir),
            false => editor.put(&place, dir.meta.clone(), dir.to_kind()),
        }
    }
    let upper = editor.store(access.key, access.sink)?;
    Ok((upper.store(access)?, totals))
}

/// Returns the directory that is mounted at a path of an upper.
pub fn extract_mount(source: &mut dyn ChunkSource, upper: TreeId, path: &str) -> Result<Subtree> {
    let root = Subtree::load(source, upper)?;
    let mut editor = TreeEditor::new(source, &root);
    let place = editor.find(&split_names(path)?)?;
    let dir = Subtree::of_entry(editor.require(&place)?);
    let mut dir = dir.ok_or_else(|| describe_unfit(&editor.build_path(&place), NO_DIRECTORY))?;
    dir.meta.xattrs.retain(|(name, _)| name != OPAQUE_XATTR);
    Ok(dir)
}

/// Returns an upper that has `dir` in place of the mount at this path.
pub fn replace_mount(
    access: &mut TreeAccess<'_>,
    upper: TreeId,
    path: &str,
    dir: &Subtree,
) -> Result<TreeId> {
    let root = Subtree::load(access.source, upper)?;
    let mut editor = TreeEditor::new(access.source, &root);
    let place = editor.find(&split_names(path)?)?;
    put_opaque(&mut editor, &place, dir);
    let upper = editor.store(access.key, access.sink)?;
    upper.store(access)
}

fn put_opaque(editor: &mut TreeEditor<'_>, place: &Place, dir: &Subtree) {
    let mut meta = dir.meta.clone();
    meta.xattrs.push((OPAQUE_XATTR.to_vec(), b"y".to_vec()));
    meta.xattrs.sort_unstable();
    editor.put(place, meta, dir.to_kind());
}

/// Numbers the hard links as a capture would at `path`, and adds the entries to `totals`. A group
/// from another path could equal one of other files, and a restore would make them one file.
fn regroup_links(
    access: &mut TreeAccess<'_>,
    dir: &Subtree,
    path: &[u8],
    totals: &mut Totals,
) -> Result<Subtree> {
    let mut editor = TreeEditor::new(access.source, dir);
    let mut groups: HashMap<u64, Vec<Place>> = HashMap::new();
    for place in editor.walk(&TOP, u32::MAX)? {
        let entry = editor.require(&place)?;
        totals.add(entry);
        if let Kind::File {
            link_group: Some(group),
            ..
        } = entry.kind
        {
            groups.entry(group).or_default().push(place);
        }
    }
    for (old, places) in groups {
        let first = places.iter().map(|place| editor.build_path(place)).min();
        let first = first.filter(|_| places.len() > 1);
        let new = first.map(|first| link_group_of(&join(path, &first)));
        for place in places.iter().filter(|_| new != Some(old)) {
            if let Some(Kind::File { link_group, .. }) = editor.edit(place).map(|e| &mut e.kind) {
                *link_group = new;
            }
        }
    }
    editor.store(access.key, access.sink)
}
