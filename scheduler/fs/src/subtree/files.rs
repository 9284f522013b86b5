//! Lists and changes single entries of a stored directory. No symbolic link is followed.

use tidepool_proto::api::volumes::VolumeTarget;
use tidepool_proto::tree::{Content, Entry, Kind, MAX_TARGET, Meta, valid_name};

use super::editor::{Place, TOP, TreeEditor};
use super::{
    NO_DIRECTORY, Result, Subtree, SubtreeError, Totals, TreeAccess, describe_unfit, set_modified,
    show_path,
};
use crate::chunks::ChunkSource;

const FILE_MODE: u32 = 0o644;
const DIR_MODE: u32 = 0o755;

/// A change of one entry.
#[derive(Debug, Clone)]
pub struct FileEdit {
    pub action: Action,
    pub target: VolumeTarget,
    pub now_ms: u64,
}

#[derive(Debug, Clone)]
pub enum Action {
    Write(Content),
    MakeDir,
    SetMetadata,
    Remove,
}

/// The result of a [`FileEdit`].
pub struct EditedTree {
    pub tree: Subtree,
    /// The entry with its path, unless it was removed.
    pub entry: Option<(String, Entry)>,
    /// The entries at and below the path, before and after the edit.
    pub before: Totals,
    pub after: Totals,
}

/// Splits a path into its names. A relative path begins at the top too.
pub fn split_names(path: &str) -> Result<Vec<Vec<u8>>> {
    let names = path.split('/').filter(|name| !["", "."].contains(name));
    let names: Vec<Vec<u8>> = names.map(Vec::from).collect();
    if path.len() > MAX_TARGET || !names.iter().all(|name| valid_name(name)) {
        return Err(SubtreeError::Unfit {
            path: path.escape_debug().to_string(),
            why: "has .., a zero byte, a name of over 255 bytes, or over 4096 bytes in all",
        });
    }
    Ok(names)
}

/// Lists the entries up to `depth` levels below a directory, sorted by path. With a depth of 0, it
/// returns the entry at the path itself.
pub fn list_files(
    source: &mut dyn ChunkSource,
    tree: &Subtree,
    path: &str,
    depth: u32,
) -> Result<Vec<(String, Entry)>> {
    let mut editor = TreeEditor::new(source, tree);
    let place = editor.find(&split_names(path)?)?;
    let is_dir = matches!(editor.require(&place)?.kind, Kind::Dir { .. });
    let places = match depth {
        0 => vec![place],
        _ if is_dir => editor.walk(&place, depth)?,
        _ => return Err(describe_unfit(&editor.build_path(&place), NO_DIRECTORY)),
    };
    let mut found = Vec::from_iter(places.iter().filter_map(|p| describe_place(&editor, p)));
    found.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(found)
}

fn describe_place(editor: &TreeEditor<'_>, place: &Place) -> Option<(String, Entry)> {
    let entry = editor.get(place)?.clone();
    Some((show_path(&editor.build_path(place)), entry))
}

/// Applies one change, and stores the nodes above it.
pub fn edit_file(
    access: &mut TreeAccess<'_>,
    tree: &Subtree,
    edit: &FileEdit,
) -> Result<EditedTree> {
    let names = split_names(&edit.target.path)?;
    let mut editor = TreeEditor::new(access.source, tree);
    let place = match edit.action {
        Action::Write(_) | Action::MakeDir if edit.target.force => {
            edit.make_parents(&mut editor, &names)?
        }
        _ => editor.find(&names)?,
    };
    let mut counted = vec![place.clone()];
    if matches!(edit.action, Action::Remove) {
        counted.extend(editor.walk(&place, u32::MAX)?);
    }
    let before = editor.sum_up(&counted);
    match &edit.action {
        Action::Write(content) => edit.write_file(&mut editor, &place, content)?,
        Action::MakeDir => edit.make_dir(&mut editor, &place)?,
        Action::SetMetadata => edit.set_metadata(&mut editor, &place)?,
        Action::Remove if names.is_empty() => {
            return Err(describe_unfit(b"", "is the top, and cannot be removed"));
        }
        Action::Remove => {
            editor.require(&place)?;
            editor.remove(&place);
            edit.touch_parent(&mut editor, &place);
        }
    }
    Ok(EditedTree {
        entry: describe_place(&editor, &place),
        before,
        after: editor.sum_up(&[place]),
        tree: editor.store(access.key, access.sink)?,
    })
}

impl FileEdit {
    /// Returns the place of the path. A new parent gets the mode of the directory above it.
    fn make_parents(&self, editor: &mut TreeEditor<'_>, names: &[Vec<u8>]) -> Result<Place> {
        let mut place = TOP.clone();
        for name in names {
            if editor.get(&place).is_none() {
                let mode = editor.require(&editor.find_parent(&place))?.meta.mode;
                let meta = Meta {
                    mode,
                    ..self.build_meta(mode)
                };
                self.put(editor, &place, meta, Kind::Dir { children: None });
            }
            place = editor.enter(&place, name)?;
        }
        Ok(place)
    }

    /// The file is a new one, so other names of the old file keep the old content.
    fn write_file(
        &self,
        editor: &mut TreeEditor<'_>,
        place: &Place,
        content: &Content,
    ) -> Result<()> {
        let mut meta = self.build_meta(FILE_MODE);
        match editor.get(place).map(|old| (&old.kind, &old.meta)) {
            Some((Kind::Dir { .. }, _)) => {
                return Err(describe_unfit(&editor.build_path(place), "is a directory"));
            }
            Some(_) if !self.target.force => return Err(describe_existing(editor, place)),
            Some((Kind::File { .. }, old)) => {
                (meta.mode, meta.uid, meta.gid) = (old.mode, old.uid, old.gid);
                self.apply_to(&mut meta);
            }
            _ => {}
        }
        let kind = Kind::File {
            content: content.clone(),
            link_group: None,
        };
        self.put(editor, place, meta, kind);
        Ok(())
    }

    fn make_dir(&self, editor: &mut TreeEditor<'_>, place: &Place) -> Result<()> {
        match editor.get(place).map(|old| &old.kind) {
            Some(Kind::Dir { .. }) if self.target.force => {}
            Some(_) => return Err(describe_existing(editor, place)),
            None => {
                let meta = self.build_meta(DIR_MODE);
                self.put(editor, place, meta, Kind::Dir { children: None });
            }
        }
        Ok(())
    }

    /// All names of a file have its metadata.
    fn set_metadata(&self, editor: &mut TreeEditor<'_>, place: &Place) -> Result<()> {
        let find_group = |entry: &Entry| match entry.kind {
            Kind::File { link_group, .. } => link_group,
            _ => None,
        };
        let mut places = vec![place.clone()];
        if let Some(group) = find_group(editor.require(place)?) {
            places = editor.walk(&TOP, u32::MAX)?;
            places.retain(|other| editor.get(other).and_then(find_group) == Some(group));
        }
        for place in places {
            if let Some(entry) = editor.edit(&place) {
                self.apply_to(&mut entry.meta);
            }
        }
        Ok(())
    }

    fn put(&self, editor: &mut TreeEditor<'_>, place: &Place, meta: Meta, kind: Kind) {
        editor.put(place, meta, kind);
        self.touch_parent(editor, place);
    }

    fn touch_parent(&self, editor: &mut TreeEditor<'_>, place: &Place) {
        let parent = editor.find_parent(place);
        if let Some(parent) = editor.edit(&parent) {
            set_modified(&mut parent.meta, self.now_ms);
        }
    }

    fn build_meta(&self, default_mode: u32) -> Meta {
        let mut meta = Subtree::new(default_mode, self.now_ms).meta;
        self.apply_to(&mut meta);
        meta
    }

    fn apply_to(&self, meta: &mut Meta) {
        meta.mode = self.target.mode.unwrap_or(meta.mode);
        meta.uid = self.target.uid.unwrap_or(meta.uid);
        meta.gid = self.target.gid.unwrap_or(meta.gid);
    }
}

fn describe_existing(editor: &TreeEditor<'_>, place: &Place) -> SubtreeError {
    SubtreeError::Exists(show_path(&editor.build_path(place)))
}
