//! The image files of one dump, with the edits that a restore makes to them.
//!
//! Edits stay in memory, since several restores may share the files. `mapped` shows the
//! result to CRIU. The modules at the end name the fields of CRIU's messages by their tags.

use super::format::{COMMON_MAGIC, Image, Message};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Limit of an image that is read whole. Memory pages are never read.
const MAX_IMAGE_BYTES: u64 = 256 << 20;
/// Limit of the first message of an image that has raw data after it.
const MAX_HEAD_BYTES: u64 = 64 << 10;
pub(crate) const FILES: &str = "files.img";
const REMAPS: &str = "remap-fpath.img";
const REMAPS_MAGIC: u32 = 0x5913_3954;

/// The content of a file that is added to the images or replaces one of them.
pub(crate) enum Edit {
    Content(Image),
    /// An image with raw data.
    Bytes(Vec<u8>),
    /// The unedited file of this name.
    CopyOf(String),
}

/// The images in a directory.
pub(crate) struct Images {
    dir: PathBuf,
    edits: BTreeMap<String, Edit>,
}

impl Images {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            edits: BTreeMap::new(),
        }
    }

    pub(crate) fn edits(&self) -> &BTreeMap<String, Edit> {
        &self.edits
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.edits.contains_key(name) || self.dir.join(name).exists()
    }

    fn read_bytes(&self, name: &str, max_bytes: u64) -> io::Result<Vec<u8>> {
        let file = fs::File::open(self.dir.join(name))
            .map_err(|e| io::Error::new(e.kind(), format!("cannot open the image {name}: {e}")))?;
        let mut bytes = Vec::new();
        file.take(max_bytes).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads an image with its edits.
    pub(crate) fn read(&self, name: &str) -> io::Result<Image> {
        if let Some(Edit::Content(image)) = self.edits.get(name) {
            return Ok(image.clone());
        }
        let bytes = self.read_bytes(name, MAX_IMAGE_BYTES)?;
        if bytes.len() as u64 == MAX_IMAGE_BYTES {
            return Err(io::Error::other(format!(
                "the image {name} is too large: it reaches {} MiB",
                MAX_IMAGE_BYTES >> 20
            )));
        }
        Image::decode(&bytes, usize::MAX)
    }

    /// Returns the name of the image with the mounts.
    pub(crate) fn name_mounts(&self) -> io::Result<String> {
        let entries = fs::read_dir(&self.dir)?;
        let mut names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let name = names.find(|name| name.starts_with("mountpoints-"));
        name.ok_or_else(|| io::Error::other("the process images have no mounts"))
    }

    /// Reads the only message of an image; an empty one if it has none.
    pub(crate) fn read_entry(&self, name: &str) -> io::Result<Message> {
        Ok(self.read(name)?.entries.pop().unwrap_or_default())
    }

    /// Reads the description of a file without a name, but not its content.
    pub(crate) fn read_ghost(&self, id: u64) -> io::Result<Message> {
        let bytes = self.read_bytes(&ghost::name(id), MAX_HEAD_BYTES)?;
        Ok(Image::decode(&bytes, 1)?.entries.pop().unwrap_or_default())
    }

    /// Reads the open files of one kind, which is a tag of [`mod@file`], by their ids.
    pub(crate) fn read_files(&self, kind: u32) -> io::Result<BTreeMap<u64, Message>> {
        let all = self.read(FILES)?.entries;
        let of_kind = all.iter().filter(|entry| !entry.bytes(kind).is_empty());
        of_kind
            .map(|entry| Ok((entry.number(file::ID), entry.message(kind)?)))
            .collect()
    }

    /// Changes the open files of one kind. `change` gets the id and the description of each.
    pub(crate) fn edit_files(
        &mut self,
        kind: u32,
        mut change: impl FnMut(u64, &mut Message) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut image = self.read(FILES)?;
        for entry in &mut image.entries {
            let id = entry.number(file::ID);
            entry.edit(kind, |inner| change(id, inner))?;
        }
        self.insert(FILES.into(), Edit::Content(image));
        Ok(())
    }

    /// Writes the edited open files into the directory. Only a dump may, since it owns that.
    pub(crate) fn save_files(&self) -> io::Result<()> {
        fs::write(self.dir.join(FILES), self.read(FILES)?.encode())
    }

    /// Reads the list of open files that CRIU cannot open by their own path.
    pub(crate) fn read_remaps(&self) -> io::Result<Vec<Message>> {
        if !self.contains(REMAPS) {
            return Ok(Vec::new());
        }
        Ok(self.read(REMAPS)?.entries)
    }

    pub(crate) fn replace_remaps(&mut self, entries: Vec<Message>) {
        let magic = [COMMON_MAGIC, REMAPS_MAGIC];
        self.insert(REMAPS.into(), Edit::Content(Image { magic, entries }));
    }

    pub(crate) fn insert(&mut self, name: String, edit: Edit) {
        self.edits.insert(name, edit);
    }
}

/// `file_entry`: an open file, with one description that depends on its kind.
pub(crate) mod file {
    pub(crate) const ID: u32 = 2;
    pub(crate) const REGULAR: u32 = 3;
    pub(crate) const INOTIFY: u32 = 13;
    pub(crate) const UNIX_SOCKET: u32 = 16;
}

/// `reg_file_entry`: a file or directory that is opened by its path.
pub(crate) mod regular {
    pub(crate) const FLAGS: u32 = 2;
    pub(crate) const POSITION: u32 = 3;
    pub(crate) const NAME: u32 = 6;
    /// The id of its mount. The lowest bit is the sign.
    pub(crate) const MOUNT: u32 = 7;
    pub(crate) const SIZE: u32 = 8;
    pub(crate) const IS_EXTERNAL: u32 = 9;
    pub(crate) const MODE: u32 = 10;
}

/// `remap_file_path_entry`: the way to open a file that has no path.
pub(crate) mod remap {
    pub(crate) const FILE_ID: u32 = 1;
    pub(crate) const TARGET: u32 = 2;
    pub(crate) const KIND: u32 = 3;
    /// The target is the id of a removed file's image.
    pub(crate) const KIND_GHOST: u64 = 1;
    /// The target is the pid of an ended process, which CRIU starts for a moment.
    pub(crate) const KIND_PROC: u64 = 2;
}

/// `ghost_file_entry`: the head of a removed file's image.
pub(crate) mod ghost {
    pub(crate) const MAGIC: u32 = 0x5258_3605;
    pub(crate) const USER: u32 = 1;
    pub(crate) const GROUP: u32 = 2;
    pub(crate) const MODE: u32 = 3;
    pub(crate) const DEVICE: u32 = 4;
    pub(crate) const INODE: u32 = 5;

    pub(crate) fn name(id: u64) -> String {
        format!("ghost-file-{id:x}.img")
    }
}

/// `pstree_entry`: a process in the list of all.
pub(crate) mod tree {
    pub(crate) const NAME: &str = "pstree.img";
    pub(crate) const PID: u32 = 1;
    pub(crate) const PARENT: u32 = 2;
    pub(crate) const GROUP: u32 = 3;
    pub(crate) const SESSION: u32 = 4;
    pub(crate) const THREADS: u32 = 5;
}

/// `core_entry`: the state of a thread. That of a main thread has a part for the whole process.
pub(crate) mod core {
    pub(crate) const REGISTERS: u32 = 2;
    pub(crate) const PROCESS: u32 = 3;
    pub(crate) const THREAD: u32 = 5;
    /// In the part for the thread.
    pub(crate) const DEATH_SIGNAL: u32 = 8;

    pub(crate) fn name(tid: i32) -> String {
        format!("core-{tid}.img")
    }
}
