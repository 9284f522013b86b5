//! Loads a tree as a flat list of inodes, breadth first and by name. That order is part of the
//! numbering. `layout.rs` and `writer.rs` work on the list.

use std::collections::{HashMap, VecDeque};
use std::fmt;

use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Entry, Kind, Meta};
use tidepool_proto::{ChunkName, TreeId};

use crate::capture::{TreeKind, display_path, keeps_xattr};
use crate::chunks::{ChunkSource, LoadedChunks, load_node, load_root};
use crate::restore::RestoreError;

/// The most names in an image: twice the limit of an import.
const MAX_NAMES: usize = 8_000_000;
/// The largest file: four times the limit of a whole import.
const MAX_FILE_BYTES: u64 = 1 << 40;
/// The most bytes of one inode's encoded attributes. EROFS counts them in 16 bits, by fours.
const MAX_XATTR_BYTES: usize = 255 << 10;
/// The nodes of directories are fetched in batches of about this size.
const BATCH_BYTES: u64 = 8 << 20;

/// The prefixes of attribute names that EROFS knows, with its numbers for them.
const XATTR_PREFIXES: [(&[u8], u8); 5] = [
    (b"user.", 1),
    (b"system.posix_acl_access", 2),
    (b"system.posix_acl_default", 3),
    (b"trusted.", TRUSTED),
    (b"security.", 6),
];
pub(super) const TRUSTED: u8 = 4;

/// The name of a file's content on a host: a hash of its recipe, shown as hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ContentName([u8; 20]);

impl ContentName {
    fn of(content: &Content) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("tidepool v1 content of an image");
        match content {
            Content::Inline(bytes) => hasher.update(&[0]).update(bytes),
            Content::Recipe(recipe) => hasher.update(&[1]).update(&recipe.encode()),
            Content::Stored { recipe, .. } => {
                let names = recipe.chunks.iter();
                names.fold(hasher.update(&[2]), |hasher, name| hasher.update(&name.0))
            }
        };
        let mut name = [0; 20];
        hasher.finalize_xof().fill(&mut name);
        Self(name)
    }

    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut name = [0; 20];
        hex::decode_to_slice(text, &mut name).ok()?;
        Some(Self(name))
    }
}

impl fmt::Display for ContentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The content of one or more files of an image that are too large for their tree node.
#[derive(Debug)]
pub struct FileContent {
    pub name: ContentName,
    pub content: Content,
    /// The first inode with this content.
    inode: usize,
}

/// All names and metadata of an image.
#[derive(Debug)]
pub struct ImageTree {
    pub(super) id: TreeId,
    /// The root comes first.
    pub(super) inodes: Vec<Inode>,
    contents: Vec<FileContent>,
    contents_by_name: HashMap<ContentName, usize>,
}

#[derive(Debug)]
pub(super) struct Inode {
    /// The directory of its first name. The root is its own parent.
    parent: usize,
    name: Vec<u8>,
    /// Its mode includes the file type, and its attributes have moved to `xattrs`.
    pub(super) meta: Meta,
    /// Entries in the format of EROFS.
    pub(super) xattrs: Vec<u8>,
    pub(super) links: u32,
    pub(super) body: Body,
}

#[derive(Debug)]
pub(super) enum Body {
    /// Sorted names with their inodes, `.` and `..` among them.
    Dir(Vec<(Vec<u8>, usize)>),
    /// A small file, or the target of a symbolic link.
    Bytes(Vec<u8>),
    /// An index into the contents.
    Content(usize),
    /// A device with its number, or a fifo or socket with 0.
    Special(u32),
}

impl ImageTree {
    pub fn count_inodes(&self) -> u64 {
        self.inodes.len() as u64
    }

    /// Adds up the lengths of the contents, with their holes.
    pub fn count_content_bytes(&self) -> u64 {
        self.contents()
            .iter()
            .map(|file| file.content.len())
            .fold(0, u64::saturating_add)
    }

    /// Loads all nodes of a tree, and no contents.
    pub fn load(id: TreeId, source: &mut dyn ChunkSource) -> Result<Self, RestoreError> {
        let mut loader = Loader {
            tree: Self {
                id,
                inodes: Vec::new(),
                contents: Vec::new(),
                contents_by_name: HashMap::new(),
            },
            unread: VecDeque::new(),
            link_groups: HashMap::new(),
            names: 0,
        };
        let root = load_root(source, id).map_err(|e| loader.tree.source_error(0, e))?;
        for entry in root.entries {
            loader.add_inode(0, entry)?;
        }
        while !loader.unread.is_empty() {
            loader.read_batch(source)?;
        }
        Ok(loader.tree)
    }

    /// Lists the distinct contents.
    pub fn contents(&self) -> &[FileContent] {
        &self.contents
    }

    /// Returns a position in [`Self::contents`], which is the same on every host.
    pub fn locate_content(&self, name: &ContentName) -> Option<usize> {
        self.contents_by_name.get(name).copied()
    }

    pub fn id(&self) -> TreeId {
        self.id
    }

    /// Returns the path of a file with this content, relative to the root.
    pub fn find_path(&self, content: &FileContent) -> Vec<u8> {
        self.build_path(content.inode)
    }

    fn build_path(&self, mut inode: usize) -> Vec<u8> {
        let mut names = Vec::new();
        while inode != 0 {
            names.push(self.inodes[inode].name.as_slice());
            inode = self.inodes[inode].parent;
        }
        names.reverse();
        names.join(&b'/')
    }

    fn source_error(&self, inode: usize, source: crate::SourceError) -> RestoreError {
        let path = display_path(&self.build_path(inode));
        RestoreError::Source { path, source }
    }

    fn add_content(&mut self, content: Content) -> usize {
        let name = ContentName::of(&content);
        *self.contents_by_name.entry(name).or_insert_with(|| {
            self.contents.push(FileContent {
                name,
                content,
                inode: self.inodes.len(),
            });
            self.contents.len() - 1
        })
    }
}

struct Loader {
    tree: ImageTree,
    /// Directories whose nodes are still to be read.
    unread: VecDeque<(usize, BlobRef)>,
    link_groups: HashMap<u64, usize>,
    names: usize,
}

impl Loader {
    /// Reads the next directories with one request to the source.
    fn read_batch(&mut self, source: &mut dyn ChunkSource) -> Result<(), RestoreError> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some((dir, blob)) = self.unread.pop_front()
        {
            bytes += blob.len;
            batch.push((dir, blob));
        }
        let names = batch.iter().flat_map(|(_, blob)| &blob.chunks);
        let names: Vec<ChunkName> = names.copied().collect();
        let loaded = LoadedChunks::load(source, names);
        let mut loaded = loaded.map_err(|e| self.tree.source_error(batch[0].0, e))?;
        for (dir, blob) in batch {
            let node = load_node(&mut loaded, &blob).map_err(|e| self.tree.source_error(dir, e))?;
            self.add_children(dir, node.entries)?;
        }
        Ok(())
    }

    fn add_children(&mut self, dir: usize, entries: Vec<Entry>) -> Result<(), RestoreError> {
        self.names += entries.len();
        if self.names > MAX_NAMES {
            return Err(self.refuse(dir, b"", format!("more than {MAX_NAMES} names")));
        }
        let mut children = Vec::with_capacity(entries.len());
        for entry in entries {
            children.push((entry.name.clone(), self.add_inode(dir, entry)?));
        }
        if let Body::Dir(names) = &mut self.tree.inodes[dir].body {
            names.append(&mut children);
            names.sort();
        }
        Ok(())
    }

    /// Returns the inode of an entry: a new one, unless the entry is a further hard link.
    fn add_inode(&mut self, parent: usize, entry: Entry) -> Result<usize, RestoreError> {
        let Entry {
            name,
            mut meta,
            kind,
        } = entry;
        let index = self.tree.inodes.len();
        if let Kind::File {
            link_group: Some(group),
            ..
        } = kind
        {
            let first = *self.link_groups.entry(group).or_insert(index);
            if first != index {
                self.tree.inodes[first].links += 1;
                return Ok(first);
            }
        }
        let xattrs = encode_xattrs(&std::mem::take(&mut meta.xattrs));
        let xattrs = xattrs.map_err(|why| self.refuse(parent, &name, why))?;
        let converted = self.convert_kind(parent, kind);
        let (file_type, body) = converted.map_err(|why| self.refuse(parent, &name, why))?;
        meta.mode |= file_type;
        let is_dir = file_type == libc::S_IFDIR;
        self.tree.inodes.push(Inode {
            parent,
            name,
            meta,
            xattrs,
            links: 1,
            body,
        });
        if is_dir {
            // Its `.` is a link to itself, and its `..` one to the parent.
            self.tree.inodes[index].links += 1;
            self.tree.inodes[parent].links += u32::from(index != parent);
        }
        Ok(index)
    }

    /// Returns the file type and the body of the next inode.
    fn convert_kind(&mut self, parent: usize, kind: Kind) -> Result<(u32, Body), String> {
        let index = self.tree.inodes.len();
        Ok(match kind {
            Kind::Dir { children } => {
                self.unread.extend(children.map(|blob| (index, blob)));
                let names = vec![(b".".to_vec(), index), (b"..".to_vec(), parent)];
                (libc::S_IFDIR, Body::Dir(names))
            }
            Kind::File { content, .. } => match content {
                Content::Inline(bytes) => (libc::S_IFREG, Body::Bytes(bytes)),
                empty if empty.is_empty() => (libc::S_IFREG, Body::Bytes(Vec::new())),
                huge if huge.len() > MAX_FILE_BYTES => {
                    return Err(format!("a file of more than {MAX_FILE_BYTES} bytes"));
                }
                other => (libc::S_IFREG, Body::Content(self.tree.add_content(other))),
            },
            Kind::Symlink { target } => (libc::S_IFLNK, Body::Bytes(target)),
            Kind::CharDevice { major, minor } => (libc::S_IFCHR, encode_device(major, minor)),
            Kind::BlockDevice { major, minor } => (libc::S_IFBLK, encode_device(major, minor)),
            Kind::Fifo => (libc::S_IFIFO, Body::Special(0)),
            Kind::Socket => (libc::S_IFSOCK, Body::Special(0)),
        })
    }

    fn refuse(&self, dir: usize, name: &[u8], why: String) -> RestoreError {
        let path = display_path(&crate::index::join(&self.tree.build_path(dir), name));
        RestoreError::Unsupported { path, why }
    }
}

/// The lower half of the C library's device number is the kernel's own, of 12 and 20 bits.
fn encode_device(major: u32, minor: u32) -> Body {
    Body::Special(rustix::fs::makedev(major, minor) as u32)
}

fn encode_xattrs(xattrs: &[(Vec<u8>, Vec<u8>)]) -> Result<Vec<u8>, String> {
    let mut encoded = Vec::new();
    for (name, value) in xattrs {
        let mut prefixes = XATTR_PREFIXES.iter();
        let known = prefixes.find_map(|(prefix, n)| Some((*n, name.strip_prefix(*prefix)?)));
        let fits = u16::try_from(value.len()).is_ok() && keeps_xattr(TreeKind::Image, name);
        let Some((prefix, rest)) = known.filter(|_| fits) else {
            let name = String::from_utf8_lossy(name);
            return Err(format!("the extended attribute {name}"));
        };
        push_xattr(&mut encoded, prefix, rest, value);
    }
    if encoded.len() > MAX_XATTR_BYTES {
        return Err(format!("over {MAX_XATTR_BYTES} bytes of attributes"));
    }
    Ok(encoded)
}

/// Appends an attribute whose name is the numbered prefix followed by `name`.
pub(super) fn push_xattr(encoded: &mut Vec<u8>, prefix: u8, name: &[u8], value: &[u8]) {
    encoded.extend([name.len() as u8, prefix]);
    encoded.extend((value.len() as u16).to_le_bytes());
    encoded.extend(name);
    encoded.extend(value);
    encoded.resize(encoded.len().next_multiple_of(4), 0);
}
