//! Trees: a directory as a Merkle node of names, metadata and content. `scheduler/fs` captures and
//! restores them.
//!
//! A node is the sorted list of a directory's entries. An entry carries its own metadata; a
//! directory's entry refers to the node of its children. The root node has a single entry with an
//! empty name, which is the root directory itself. Small files are stored inside their node.
//!
//! Entry names are sorted, unique and never `.`, `..` or a path: a tree cannot name anything
//! outside its root. Access times are not part of a tree.
//!
//! Layout: `docs/reference/formats.md`.

use std::ops::Range;

use crate::codec::{FormatError, Linked, Reader, Writer};
use crate::recipe::{BlobRef, Recipe};

const FORMAT: &str = "tree node";
const VERSION: u8 = 1;
/// The most bytes of an encoded node.
pub const MAX_NODE_LEN: usize = 1 << 28;
/// The most entries of one directory.
pub const MAX_ENTRIES: usize = 1 << 22;
/// File content up to this length is stored inside its node.
pub const MAX_INLINE: usize = 512;
/// Recipes of up to this many segments are stored inside their node.
pub const MAX_INLINE_SEGMENTS: usize = 16;
/// Linux's bound on a name, in bytes.
pub const MAX_NAME: usize = 255;
/// Linux's bound on the target of a symbolic link, in bytes.
pub const MAX_TARGET: usize = 4096;
const MAX_XATTRS: usize = 1024;
const MAX_XATTR_VALUE: usize = 1 << 16;
/// An [`Identity`] is stored as an extended attribute of this name, which earlier releases can
/// restore and which no sandbox sees.
pub const IDENTITY_XATTR: &[u8] = b"trusted.tidepool.id";
/// The same for [`InodeTimes`] and [`Identity::reserved`].
pub const TIMES_XATTR: &[u8] = b"trusted.tidepool.times";
/// The bytes of the times and their checksum in that attribute.
const TIMES_LEN: usize = 29;
/// The most ranges of [`Identity::reserved`]. So many always fit that attribute.
pub const MAX_RESERVED: usize = 10_000;
const RESERVED_VERSION: u8 = 1;
// Lower bounds on encoded bytes, by which the decoder checks a count before it allocates.
const MIN_ENTRY_LEN: usize = 10;
const MIN_XATTR_LEN: usize = 2;

/// A directory's entries, sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TreeNode {
    pub entries: Vec<Entry>,
}

/// One name in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: Vec<u8>,
    pub meta: Meta,
    pub kind: Kind,
}

/// The metadata of an inode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    /// Permission, set-id and sticky bits (`0o7777`), without the file type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds of the modification time since the Unix epoch.
    pub mtime_s: i64,
    /// Nanoseconds of the modification time, below 10^9.
    pub mtime_ns: u32,
    /// Extended attributes, sorted by name. ACLs and capabilities are among them.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// `FS_IOC_GETFLAGS` flags that a restore sets again: immutable, append-only, nodump, noatime,
    /// sync, dirsync.
    pub flags: u32,
    /// Only the entries of a sandbox's upper have one.
    pub identity: Option<Identity>,
}

/// The source of the inode number that a sandbox sees: `docs/design/49-file-identity.md`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The inode number on the sandbox's disk.
    pub inode: u64,
    /// For a changed file of the image, the overlay's handle of the original. Otherwise empty.
    pub origin: Vec<u8>,
    /// `None` if an earlier release captured or changed the entry.
    pub times: Option<InodeTimes>,
    /// Sorted, separate ranges of a file's blocks of 4 KiB. They are allocated also where the
    /// content has a hole or has ended. They are stored only together with `times`.
    pub reserved: Vec<Range<u32>>,
}

/// The times that no system call can set, as seconds and nanoseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InodeTimes {
    pub changed: (i64, u32),
    pub born: (i64, u32),
    /// The overlay has marked this directory as a copy of one in the image. It would add a missing
    /// mark, and so give the directory a new change time.
    pub is_copied_dir: bool,
}

impl InodeTimes {
    fn encode(&self, checksum: u32) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        for (seconds, nanos) in [self.changed, self.born] {
            bytes.extend_from_slice(&seconds.to_le_bytes());
            bytes.extend_from_slice(&nanos.to_le_bytes());
        }
        bytes.push(self.is_copied_dir.into());
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `None` unless these are valid times of the entry with this checksum.
    fn decode(mut bytes: &[u8], checksum: u32) -> Option<Self> {
        let mut read_time = || {
            let (seconds, rest) = bytes.split_first_chunk()?;
            let (nanos, rest) = rest.split_first_chunk()?;
            bytes = rest;
            let time = (i64::from_le_bytes(*seconds), u32::from_le_bytes(*nanos));
            (time.1 < 1_000_000_000).then_some(time)
        };
        let (changed, born) = (read_time()?, read_time()?);
        let (mark, rest) = bytes.split_first()?;
        (*mark <= 1 && rest == checksum.to_le_bytes()).then_some(Self {
            changed,
            born,
            is_copied_dir: *mark == 1,
        })
    }
}

/// Encodes reserved blocks as the lengths of their gaps and ranges.
fn encode_reserved(reserved: &[Range<u32>]) -> Vec<u8> {
    if reserved.is_empty() {
        return Vec::new();
    }
    let (mut w, mut end) = (Writer::versioned(RESERVED_VERSION), 0);
    w.varint(reserved.len() as u64);
    for range in reserved {
        w.varint(u64::from(range.start - end));
        w.varint(u64::from(range.end - range.start));
        end = range.end;
    }
    w.into_bytes()
}

fn decode_reserved(bytes: &[u8]) -> Option<Vec<Range<u32>>> {
    if bytes.is_empty() {
        return Some(Vec::new());
    }
    let mut r = Reader::versioned(FORMAT, bytes, RESERVED_VERSION).ok()?;
    let count = r.count(MAX_RESERVED, 2).ok().filter(|count| *count > 0)?;
    let (mut reserved, mut end) = (Vec::with_capacity(count), 0u32);
    for at in 0..count {
        let gap = r.varint_u32().ok().filter(|gap| *gap > 0 || at == 0)?;
        let start = end.checked_add(gap)?;
        end = start.checked_add(r.varint_u32().ok().filter(|len| *len > 0)?)?;
        reserved.push(start..end);
    }
    r.finish().ok().map(|()| reserved)
}

/// Binds times to their entry. An earlier release keeps their attribute while the file changes.
fn checksum_entry(meta: &Meta, kind: &Kind) -> u32 {
    let mut hasher = blake3::Hasher::new();
    let mut add = |bytes: &[u8]| {
        hasher.update(bytes);
    };
    add(&meta.mtime_s.to_le_bytes());
    for number in [meta.mtime_ns, meta.mode, meta.uid, meta.gid] {
        add(&number.to_le_bytes());
    }
    if let Kind::File { content, .. } = kind {
        add(&content.len().to_le_bytes());
        match content {
            Content::Inline(bytes) => add(bytes),
            Content::Recipe(recipe) => recipe.chunks().for_each(|name| add(&name.0)),
            Content::Stored { recipe, .. } => recipe.chunks.iter().for_each(|name| add(&name.0)),
        }
    }
    let hash = hasher.finalize();
    u32::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

impl Identity {
    fn encode(&self) -> Vec<u8> {
        [&self.inode.to_le_bytes(), self.origin.as_slice()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (inode, origin) = bytes.split_first_chunk()?;
        Some(Self {
            inode: u64::from_le_bytes(*inode),
            origin: origin.to_vec(),
            times: None,
            reserved: Vec::new(),
        })
    }

    fn encode_times(&self, checksum: impl FnOnce() -> u32) -> Option<Vec<u8>> {
        let mut bytes = self.times?.encode(checksum());
        bytes.extend(encode_reserved(&self.reserved));
        Some(bytes)
    }

    /// Takes the times and reserved blocks, if they are valid for the entry with this checksum.
    fn decode_times(&mut self, bytes: &[u8], checksum: u32) {
        if let Some((times, reserved)) = bytes.split_at_checked(TIMES_LEN)
            && let Some(times) = InodeTimes::decode(times, checksum)
            && let Some(reserved) = decode_reserved(reserved)
        {
            (self.times, self.reserved) = (Some(times), reserved);
        }
    }
}

impl Meta {
    /// Tells whether two inodes differ at most in their modification time and identity.
    pub fn equals_except_mtime(&self, other: &Meta) -> bool {
        (self.mode, self.uid, self.gid, self.flags)
            == (other.mode, other.uid, other.gid, other.flags)
            && self.xattrs == other.xattrs
    }

    /// Tells whether two inodes differ at most in their identity.
    pub fn equals_except_identity(&self, other: &Meta) -> bool {
        (self.mtime_s, self.mtime_ns) == (other.mtime_s, other.mtime_ns)
            && self.equals_except_mtime(other)
    }

    /// Returns its change and birth times, if the tree has them.
    pub fn times(&self) -> Option<InodeTimes> {
        self.identity.as_ref()?.times
    }

    /// Returns [`Identity::reserved`], if it has an identity.
    pub fn reserved(&self) -> &[Range<u32>] {
        self.identity.as_ref().map_or(&[], |id| &id.reserved)
    }

    fn write_xattrs(&self, kind: &Kind, w: &mut Writer) {
        let identity = self.identity.as_ref().map(Identity::encode);
        let checksum = || checksum_entry(self, kind);
        let times = (self.identity.as_ref()).and_then(|id| id.encode_times(checksum));
        let mut all = Vec::from_iter(self.xattrs.iter().map(|(key, value)| (&key[..], value)));
        for (key, value) in [(IDENTITY_XATTR, &identity), (TIMES_XATTR, &times)] {
            if let Some(value) = value {
                all.insert(all.partition_point(|(k, _)| *k < key), (key, value));
            }
        }
        w.varint(all.len() as u64);
        for (key, value) in all {
            w.bytes(key);
            w.bytes(value);
        }
    }
}

/// The kind of an entry, with its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    File {
        content: Content,
        /// Equal for all names of a hard-linked inode: the first 8 bytes of the hash of its first
        /// path in byte order. `None` for a file with one name.
        link_group: Option<u64>,
    },
    /// The node of its children, or `None` if it is empty.
    Dir {
        children: Option<BlobRef>,
    },
    Symlink {
        target: Vec<u8>,
    },
    /// A character device. 0:0 is an overlay's whiteout.
    CharDevice {
        major: u32,
        minor: u32,
    },
    BlockDevice {
        major: u32,
        minor: u32,
    },
    Fifo,
    Socket,
}

/// A file's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// At most [`MAX_INLINE`] bytes.
    Inline(Vec<u8>),
    /// A recipe of at most [`MAX_INLINE_SEGMENTS`] segments.
    Recipe(Recipe),
    /// A longer recipe, stored as chunks, of a file of `len` bytes.
    Stored { len: u64, recipe: BlobRef },
}

impl Content {
    pub fn len(&self) -> u64 {
        match self {
            Content::Inline(bytes) => bytes.len() as u64,
            Content::Recipe(recipe) => recipe.len(),
            Content::Stored { len, .. } => *len,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl TreeNode {
    /// Returns the root node of a tree with this root directory.
    pub fn root(meta: Meta, children: Option<BlobRef>) -> Self {
        Self {
            entries: vec![Entry {
                name: Vec::new(),
                meta,
                kind: Kind::Dir { children },
            }],
        }
    }

    /// Returns the root directory's metadata and children, or an error if this is not a root node.
    pub fn as_root(&self) -> Result<(&Meta, Option<&BlobRef>), FormatError> {
        match self.entries.as_slice() {
            [
                Entry {
                    name,
                    meta,
                    kind: Kind::Dir { children },
                },
            ] if name.is_empty() => Ok((meta, children.as_ref())),
            _ => Err(FormatError::Invalid {
                format: FORMAT,
                what: "not the root of a tree".into(),
            }),
        }
    }

    /// Encodes the node. Its entries must be sorted and valid.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_linked().bytes
    }

    /// Encodes the node, with the positions of its chunk names.
    pub fn encode_linked(&self) -> Linked {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.entries.len() as u64);
        for e in &self.entries {
            e.write(&mut w);
        }
        w.into_linked()
    }

    /// Decodes a node. Refuses entries that are unsorted, repeated or could escape the root.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut r = Reader::versioned(FORMAT, bytes, VERSION)?;
        let n = r.count(MAX_ENTRIES, MIN_ENTRY_LEN)?;
        let mut entries: Vec<Entry> = Vec::with_capacity(n);
        for _ in 0..n {
            let e = Entry::read(&mut r)?;
            if entries.last().is_some_and(|last| last.name >= e.name) {
                return Err(r.invalid("names are not in order"));
            }
            let is_root = e.name.is_empty() && n == 1;
            if !is_root && !valid_name(&e.name) {
                return Err(r.invalid(format!(
                    "{:?} is not a name",
                    String::from_utf8_lossy(&e.name)
                )));
            }
            entries.push(e);
        }
        r.finish()?;
        Ok(Self { entries })
    }
}

pub fn valid_name(name: &[u8]) -> bool {
    !name.is_empty()
        && name.len() <= MAX_NAME
        && name != b"."
        && name != b".."
        && !name.iter().any(|b| *b == b'/' || *b == 0)
}

impl Entry {
    fn write(&self, w: &mut Writer) {
        w.bytes(&self.name);
        let m = &self.meta;
        w.varint(u64::from(m.mode));
        w.varint(u64::from(m.uid));
        w.varint(u64::from(m.gid));
        w.signed(m.mtime_s);
        w.varint(u64::from(m.mtime_ns));
        w.varint(u64::from(m.flags));
        m.write_xattrs(&self.kind, w);
        match &self.kind {
            Kind::File {
                content,
                link_group,
            } => {
                w.u8(match content {
                    Content::Inline(_) => 0,
                    Content::Recipe(_) => 1,
                    Content::Stored { .. } => 2,
                });
                w.option(*link_group, |w, g| w.raw(&g.to_le_bytes()));
                match content {
                    Content::Inline(bytes) => w.bytes(bytes),
                    Content::Recipe(recipe) => recipe.write(w),
                    Content::Stored { len, recipe } => {
                        w.varint(*len);
                        recipe.write(w);
                    }
                }
            }
            Kind::Dir { children } => {
                w.u8(3);
                w.option(children.as_ref(), |w, c| c.write(w));
            }
            Kind::Symlink { target } => {
                w.u8(4);
                w.bytes(target);
            }
            Kind::CharDevice { major, minor } => {
                w.u8(5);
                w.varint(u64::from(*major));
                w.varint(u64::from(*minor));
            }
            Kind::BlockDevice { major, minor } => {
                w.u8(6);
                w.varint(u64::from(*major));
                w.varint(u64::from(*minor));
            }
            Kind::Fifo => w.u8(7),
            Kind::Socket => w.u8(8),
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, FormatError> {
        let name = r.bytes(MAX_NAME)?.to_vec();
        let mut meta = Meta {
            mode: r.varint_u32()?,
            uid: r.varint_u32()?,
            gid: r.varint_u32()?,
            mtime_s: r.signed()?,
            mtime_ns: r.varint_u32()?,
            flags: r.varint_u32()?,
            xattrs: Vec::new(),
            identity: None,
        };
        if meta.mode & !0o7777 != 0 || meta.mtime_ns >= 1_000_000_000 {
            return Err(r.invalid("mode or time is out of range"));
        }
        let (mut last_key, mut times): (&[u8], _) = (&[], None);
        for _ in 0..r.count(MAX_XATTRS + 2, MIN_XATTR_LEN)? {
            let (key, value) = (r.bytes(MAX_NAME)?, r.bytes(MAX_XATTR_VALUE)?);
            if key <= last_key || key.contains(&0) {
                return Err(r.invalid("extended attributes are not in order"));
            }
            last_key = key;
            match key {
                IDENTITY_XATTR => {
                    let too_short = || r.invalid("an identity is too short");
                    meta.identity = Some(Identity::decode(value).ok_or_else(too_short)?);
                }
                TIMES_XATTR => times = Some(value),
                _ => meta.xattrs.push((key.to_vec(), value.to_vec())),
            }
        }
        let kind = match r.u8()? {
            tag @ 0..=2 => {
                let link_group = r.option(|r| Ok(u64::from_le_bytes(r.array()?)))?;
                let content = match tag {
                    0 => Content::Inline(r.bytes(MAX_INLINE)?.to_vec()),
                    1 => Content::Recipe(Recipe::read(r, MAX_INLINE_SEGMENTS)?),
                    _ => {
                        let len = r.varint()?;
                        if len > i64::MAX as u64 {
                            return Err(r.invalid("the length is larger than a file can be"));
                        }
                        let recipe = BlobRef::read(r)?;
                        Content::Stored { len, recipe }
                    }
                };
                Kind::File {
                    content,
                    link_group,
                }
            }
            3 => Kind::Dir {
                children: r.option(BlobRef::read)?,
            },
            4 => {
                let target = r.bytes(MAX_TARGET)?.to_vec();
                if target.is_empty() || target.contains(&0) {
                    return Err(r.invalid("not a symbolic link's target"));
                }
                Kind::Symlink { target }
            }
            5 => Kind::CharDevice {
                major: r.varint_u32()?,
                minor: r.varint_u32()?,
            },
            6 => Kind::BlockDevice {
                major: r.varint_u32()?,
                minor: r.varint_u32()?,
            },
            7 => Kind::Fifo,
            8 => Kind::Socket,
            tag => return Err(r.invalid(format!("unknown kind of entry {tag}"))),
        };
        if let Some(value) = times {
            let checksum = checksum_entry(&meta, &kind);
            if let Some(identity) = &mut meta.identity {
                identity.decode_times(value, checksum);
            }
        }
        meta.xattrs.shrink_to_fit();
        Ok(Self { name, meta, kind })
    }
}
