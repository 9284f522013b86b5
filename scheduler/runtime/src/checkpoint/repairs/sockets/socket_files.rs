//! Unix sockets whose file was renamed, linked or removed since they were bound.
//!
//! CRIU binds a socket to its old address and knows no other name of the file. So it restores such
//! a socket unbound, and the host binds it: see `docs/design/48-repairs.md`. `survey` and `apply`
//! call this.

use super::unix_sockets::{UnixAddress, connect_to, is_unix, open_socket_file, read_address};
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{
    Descriptor, FrozenSandbox, is_same_file, open_inside, open_path, own_link,
};
use crate::checkpoint::frozen::sockets::run_on_own_thread;
use crate::checkpoint::images::edits::{Images, file};
use crate::checkpoint::repairs::files::file_metadata::{
    FileMetadata, edit_dir, make_temporary_name,
};
use crate::resources::id_range::IdRange;
use crate::resources::record::Record;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat, fstat};
use rustix::net::{SocketAddrUnix, SocketType, sockopt};
use rustix::thread::UnshareFlags;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Directory entries to look at in the search for the names of all files.
const MAX_ENTRIES: usize = 4_000_000;
const MAX_FILES: usize = 4096;
/// Tags of `unix_sk_entry`.
const INODE: u32 = 2;
const TYPE: u32 = 3;
const STATE: u32 = 4;
const BACKLOG: u32 = 7;
const PEER: u32 = 8;
const NAME: u32 = 11;
/// Its tags that describe the file: permissions, directory, removal and mount.
const FILE_TAGS: [u32; 4] = [13, 14, 15, 17];
const STATE_UNCONNECTED: u64 = 7;

/// The file of a unix socket that CRIU cannot restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketFile {
    /// The path as the program gave it to `bind`.
    address: OsString,
    /// The paths that the file has now.
    names: Vec<OsString>,
    metadata: FileMetadata,
    /// The socket that was bound; `None` if only its accepted connections are left.
    bound: Option<Descriptor>,
    is_listening: bool,
    backlog: u32,
    /// The inodes of all sockets with this address; that of `bound` first.
    sockets: Vec<u64>,
    /// Datagram sockets that are connected to it, by their inodes.
    senders: BTreeMap<u64, Descriptor>,
}

/// The files that a frozen sandbox's sockets need repaired.
#[derive(Default)]
pub(crate) struct FoundFiles {
    files: Vec<SocketFile>,
    /// Paths of the host, and the names that they need during the dump. CRIU refuses a relative
    /// address unless the file's path ends with it.
    pub(crate) renames: Vec<(PathBuf, PathBuf)>,
}

/// A socket's file with everything that uses it.
struct Usage {
    file: SocketFile,
    status: Stat,
    /// The path by which the socket holds the file, unless that name is lost.
    path: Option<PathBuf>,
}

impl FoundFiles {
    pub(crate) fn find(sandbox: &FrozenSandbox, record: &Record) -> io::Result<Self> {
        let (mut this, mut budget) = (Self::default(), MAX_ENTRIES);
        let root_device = fstat(&sandbox.root)?.st_dev;
        for mut usage in list_usages(sandbox, record.ids)? {
            if usage.is_plain(sandbox) {
                continue;
            }
            if this.files.len() >= MAX_FILES {
                let text = format!("more than {MAX_FILES} unix sockets were renamed or removed");
                return Err(io::Error::other(text));
            }
            let address = Path::new(&usage.file.address);
            if let (Some(path), Some(name)) = (&usage.path, address.file_name())
                && address.is_relative()
                && usage.status.st_dev == root_device
                && sandbox.stat(&path.with_file_name(name)).is_err()
                && let Ok(inside) = path.strip_prefix("/")
            {
                let own = record.layers.merged.join(inside);
                let meanwhile = own.with_file_name(name);
                if this.renames.iter().all(|(_, taken)| *taken != meanwhile) {
                    this.renames.push((own, meanwhile));
                }
            }
            if usage.file.bound.is_some() {
                usage.file.names = usage.find_names(sandbox, &record.layers.upper, &mut budget)?;
            }
            this.files.push(usage.file);
        }
        Ok(this)
    }

    /// Returns the listeners that the host binds. CRIU cannot connect clients to them.
    pub(crate) fn list_listeners(&self) -> BTreeSet<Descriptor> {
        let listening = self.files.iter().filter(|file| file.is_listening);
        listening.filter_map(|file| file.bound).collect()
    }

    /// Adds the backlogs and the connected datagram sockets from the images.
    pub(crate) fn match_images(
        mut self,
        sandbox: &FrozenSandbox,
        images: &Images,
    ) -> io::Result<Vec<SocketFile>> {
        if self.files.is_empty() {
            return Ok(self.files);
        }
        let entries = images.read_files(file::UNIX_SOCKET)?.into_values();
        let entries: BTreeMap<_, _> = entries.map(|e| (e.number(INODE), e)).collect();
        for file in self.files.iter_mut().filter(|file| file.bound.is_some()) {
            let own = entries.get(&file.sockets[0]);
            let own = own.ok_or(io::ErrorKind::InvalidData)?;
            file.backlog = own.number(BACKLOG) as u32;
            for (inode, entry) in &entries {
                // CRIU makes two sockets that are connected to each other as a pair.
                if entry.number(PEER) != file.sockets[0] || own.number(PEER) == *inode {
                    continue;
                }
                let holders = sandbox.sockets.get(inode);
                let is_datagram = entry.number(TYPE) == libc::SOCK_DGRAM as u64;
                let Some(holders) = holders.filter(|_| is_datagram) else {
                    return Err(io::Error::other(format!(
                        "a client of the unix socket {:?} is on its way to another process",
                        file.address
                    )));
                };
                file.senders.insert(*inode, holders[0]);
            }
        }
        Ok(self.files)
    }
}

fn list_usages(sandbox: &FrozenSandbox, ids: IdRange) -> io::Result<Vec<Usage>> {
    let mut usages = BTreeMap::new();
    for (inode, holders) in &sandbox.sockets {
        let socket = sandbox.duplicate(holders[0])?;
        if !is_unix(&socket)? {
            continue;
        }
        let UnixAddress::Path(address) = read_address(&socket)? else {
            continue;
        };
        let file = open_socket_file(&socket)?;
        let (status, (path, is_present)) = (fstat(&file)?, sandbox.locate(&file)?);
        let key = (status.st_dev, status.st_ino);
        let usage = usages.entry(key).or_insert_with(|| Usage {
            file: SocketFile {
                address,
                names: Vec::new(),
                metadata: FileMetadata::new(&status, ids),
                bound: None,
                is_listening: false,
                backlog: 0,
                sockets: Vec::new(),
                senders: BTreeMap::new(),
            },
            status,
            path: is_present.then_some(path),
        });
        let is_datagram = sockopt::socket_type(&socket)? == SocketType::DGRAM;
        if is_datagram || rustix::net::getpeername(&socket).is_err() {
            usage.file.bound = Some(holders[0]);
            usage.file.is_listening = sockopt::socket_acceptconn(&socket)?;
            usage.file.sockets.insert(0, *inode);
        } else {
            usage.file.sockets.push(*inode);
        }
    }
    Ok(usages.into_values().collect())
}

impl Usage {
    /// Returns whether CRIU gets the file right: it has one name, to which the address leads.
    fn is_plain(&self, sandbox: &FrozenSandbox) -> bool {
        let address = Path::new(&self.file.address);
        let (Some(path), Some(_), 1) = (&self.path, self.file.bound, self.status.st_nlink) else {
            return false;
        };
        if address.is_relative() {
            return path.ends_with(address.strip_prefix(".").unwrap_or(address));
        }
        let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let found = rustix::fs::openat2(&sandbox.root, address, flags, Mode::empty(), resolve);
        found
            .and_then(fstat)
            .is_ok_and(|s| is_same_file(&s, &self.status))
    }

    /// Finds all paths of the file. `budget` is the number of directory entries left to look at.
    fn find_names(
        &self,
        sandbox: &FrozenSandbox,
        upper: &Path,
        budget: &mut usize,
    ) -> io::Result<Vec<OsString>> {
        let mut names: BTreeSet<PathBuf> = self.path.iter().cloned().collect();
        let is_on_root = self.status.st_dev == fstat(&sandbox.root)?.st_dev;
        // Images hold no sockets, so only the upper needs a search. The old directory comes first.
        let (listed, mut dirs) = if is_on_root {
            (upper.to_owned(), vec![PathBuf::from("/")])
        } else {
            let mounts = ["/", "/dev", "/dev/shm"].map(PathBuf::from);
            (own_link(&sandbox.root), mounts.to_vec())
        };
        let old = self.path.as_deref().unwrap_or(self.file.address.as_ref());
        dirs.extend(old.parent().filter(|dir| dir.is_absolute()).map(Into::into));
        let root = open_path(listed)?;
        while names.len() < self.status.st_nlink as usize {
            let Some(dir) = dirs.pop().filter(|_| *budget > 0) else {
                return Err(io::Error::other(format!(
                    "cannot find all names of the unix socket {:?}; remove its other links",
                    self.file.address
                )));
            };
            let Ok(opened) = open_inside(&root, &dir, OFlags::PATH | OFlags::DIRECTORY) else {
                continue;
            };
            for entry in fs::read_dir(own_link(&opened))?.flatten().take(*budget) {
                *budget -= 1;
                let (path, kind) = (dir.join(entry.file_name()), entry.file_type()?);
                let is_own = |s: Stat| is_same_file(&s, &self.status);
                if kind.is_dir() && path != Path::new("/proc") && path != Path::new("/sys") {
                    dirs.push(path);
                } else if kind.is_socket() && sandbox.stat(&path).is_ok_and(is_own) {
                    names.insert(path);
                }
            }
        }
        Ok(names.into_iter().map(Into::into).collect())
    }
}

/// Makes CRIU restore the sockets of these files without an address.
pub(crate) fn edit_images(files: &[SocketFile], images: &mut Images) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let unnamed: BTreeSet<&u64> = files.iter().flat_map(|file| &file.sockets).collect();
    let senders: BTreeSet<&u64> = files.iter().flat_map(|file| file.senders.keys()).collect();
    let listening = files.iter().filter(|file| file.is_listening);
    let listeners: BTreeSet<&u64> = listening.filter_map(|f| f.sockets.first()).collect();
    images.edit_files(file::UNIX_SOCKET, |_, entry| {
        let inode = entry.number(INODE);
        if unnamed.contains(&inode) {
            entry.set_bytes(NAME, b"");
            FILE_TAGS.into_iter().for_each(|tag| entry.remove(tag));
        }
        if listeners.contains(&inode) || senders.contains(&inode) {
            entry.set_number(STATE, STATE_UNCONNECTED);
            entry.set_number(PEER, 0);
        }
        Ok(())
    })
}

impl SocketFile {
    pub(crate) fn is_listening(&self) -> bool {
        self.is_listening
    }

    /// Binds the restored socket to its old address, and gives the file its present names.
    pub(crate) fn bind(&self, sandbox: &FrozenSandbox, ids: IdRange) -> io::Result<()> {
        let Some(bound) = self.bound else {
            return Ok(());
        };
        let socket = sandbox.duplicate(bound)?;
        let home = self.names.first().and_then(|name| Path::new(name).parent());
        edit_dir(&sandbox.root, home.unwrap_or(Path::new("/")), |home| {
            let name = make_temporary_name();
            rustix::fs::mkdirat(home, &name, Mode::RWXU)?;
            let jail = open_inside(home, name.as_ref(), OFlags::PATH | OFlags::DIRECTORY)?;
            bind_below(&jail, &socket, self.address.as_ref())?;
            self.metadata.apply(&open_socket_file(&socket)?, ids)?;
            self.give_names(sandbox, &jail)?;
            fs::remove_dir_all(own_link(home).join(name))
        })?;
        let mut senders = self.senders.values();
        senders.try_for_each(|sender| connect_to(&sandbox.duplicate(*sender)?, &socket))
    }

    /// Links the file from its address below `jail` to all names but the first, and moves it there.
    fn give_names(&self, sandbox: &FrozenSandbox, jail: &OwnedFd) -> io::Result<()> {
        let (dir, own) = split_path(self.address.as_ref())?;
        let dir = open_inside(jail, dir, OFlags::PATH | OFlags::DIRECTORY)?;
        for (index, path) in self.names.iter().enumerate().rev() {
            let (parent, name) = split_path(path.as_ref())?;
            edit_dir(&sandbox.root, parent, |parent| {
                // The restored tree has a dead socket there.
                if let Ok(old) = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
                    if FileType::from_raw_mode(old.st_mode) != FileType::Socket {
                        return Err(io::Error::other(format!("{name:?} is not a socket")));
                    }
                    rustix::fs::unlinkat(parent, name, AtFlags::empty())?;
                }
                Ok(match index {
                    0 => rustix::fs::renameat(&dir, own, parent, name),
                    _ => rustix::fs::linkat(&dir, own, parent, name, AtFlags::empty()),
                }?)
            })?;
        }
        Ok(())
    }

    /// Makes the process itself listen, since clients see the ids of the caller.
    pub(crate) fn listen(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &StoppedThreads,
    ) -> io::Result<()> {
        if let Some(bound) = self.bound.filter(|_| self.is_listening) {
            let pid = sandbox.find_host_pid(bound.pid)?;
            let arguments = [bound.fd.into(), self.backlog.into()];
            stopped.call(pid, libc::SYS_listen, &arguments)?;
        }
        Ok(())
    }
}

fn split_path(path: &Path) -> io::Result<(&Path, &OsStr)> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidData)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    Ok((dir.unwrap_or(Path::new(".")), name))
}

/// Binds a socket on a thread whose root is the empty directory `jail`. Any address is free there.
fn bind_below(jail: &OwnedFd, socket: &OwnedFd, address: &Path) -> io::Result<()> {
    run_on_own_thread(|| {
        // SAFETY: unsharing is dangerous only for file tables, which this call does not touch.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        rustix::process::fchdir(jail)?;
        rustix::process::chroot(".")?;
        fs::create_dir_all(split_path(address)?.0)?;
        Ok(rustix::net::bind(socket, &SocketAddrUnix::new(address)?)?)
    })
}
