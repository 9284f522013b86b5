//! The state of a sandbox in terms that outlive a restore: paths, contents, and process ids as the
//! processes see them. `recover/mod.rs` compares two of them after each restore, fork and rollback.
//!
//! A container is read from outside: the upper by a walk, processes from `/proc`, their descriptors
//! by duplicating them for a moment. Values that a restore may change are left out: inode numbers,
//! host process ids, times of directories, names of deleted files.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use tidepool_inspector::pid_ns_inode;

use crate::truth::{Digest, Times, differing, entry_digest, hash_files, parse_range, used_pages};

/// Names of processes that start programs without end begin with this.
pub(crate) const LAUNCHER: &str = "launcher-";

/// All operations of a script work below these.
const CHANGING_DIRS: [&str; 8] = [
    "etc",
    "home",
    "new",
    "root",
    "srv",
    "tmp",
    "usr/local",
    "var",
];

/// Facts of one process by name, such as `descriptor 4`.
type Facts = BTreeMap<String, String>;
/// The device and inode number of a file.
type Inode = (u64, u64);

/// The state of a sandbox at one moment.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Snapshot {
    files: BTreeMap<PathBuf, Digest>,
    memory_files: BTreeMap<PathBuf, Digest>,
    /// By process id inside. The first process and the programs of launchers are left out.
    processes: BTreeMap<u32, Facts>,
}

impl Snapshot {
    /// Reads the state of the sandbox with these layers, whose first process has this host id.
    pub(crate) fn read(lower: &Path, upper: &Path, init: u32) -> Result<Self> {
        // The upper and the image keep owners as seen inside, so their `first_id` is 0.
        let mut files_now = hash_files(upper, Times::Compared, 0).context("walking the upper")?;
        for (path, digest) in &mut files_now {
            // Ignore a socket's time: a restore binds the socket anew.
            let meta = fs::symlink_metadata(upper.join(path))?;
            if meta.file_type().is_socket() {
                *digest = entry_digest(&upper.join(path), &meta, Times::Ignored, 0)?;
            }
        }
        // Ignore entries that were copied up but still equal those of the image.
        files_now.retain(|path, digest| {
            let at = lower.join(path);
            let below = fs::symlink_metadata(&at);
            let below = below.and_then(|meta| entry_digest(&at, &meta, Times::Compared, 0));
            below.ok() != Some(*digest)
        });
        Self::add_processes(files_now, init)
    }

    /// Reads the state of the sandbox in which it runs, since nobody can look into a microVM.
    pub(crate) fn read_inside() -> Result<Self> {
        let mut files = BTreeMap::new();
        for dir in CHANGING_DIRS.map(Path::new) {
            let top = Path::new("/").join(dir);
            if top.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
                let found = hash_files(&top, Times::Compared, 0)?.into_iter();
                // JSON takes only text.
                let spell = |path| {
                    dir.join(path)
                        .as_os_str()
                        .as_encoded_bytes()
                        .escape_ascii()
                        .to_string()
                };
                files.extend(found.map(|(path, digest)| (spell(path).into(), digest)));
            }
        }
        Self::add_processes(files, 1)
    }

    pub(crate) fn keep_only_files(self) -> Self {
        Self {
            files: self.files,
            ..Self::default()
        }
    }

    fn add_processes(files_now: BTreeMap<PathBuf, Digest>, init: u32) -> Result<Self> {
        let root = PathBuf::from(if init == 1 {
            "/".into()
        } else {
            format!("/proc/{init}/root")
        });
        let mut names: HashMap<Inode, Vec<String>> = HashMap::new();
        for path in files_now.keys() {
            // A checkpoint keeps hard links only for regular files.
            let meta = fs::symlink_metadata(root.join(path));
            if let Some(meta) = meta.ok().filter(fs::Metadata::is_file) {
                let name = path.display().to_string();
                names
                    .entry((meta.dev(), meta.ino()))
                    .or_default()
                    .push(name);
            }
        }
        Ok(Self {
            // CRIU keeps the times of these files only in whole seconds.
            memory_files: hash_files(&root.join("dev/shm"), Times::Ignored, first_id(init))
                .context("walking /dev/shm")?,
            processes: Reader::new(names).read(init).context("reading processes")?,
            files: files_now,
        })
    }

    /// Number of processes, without the first one.
    pub(crate) fn process_count(&self) -> usize {
        self.processes.len()
    }

    /// Leaves out the files by which a fork differs from its parent.
    pub(crate) fn forget_identity(&mut self) {
        for path in ["etc/machine-id", "etc/hostname", "etc/hosts"] {
            self.files.remove(Path::new(path));
        }
    }

    /// Lists the differences to a later state, one phrase each.
    pub(crate) fn differences(&self, later: &Snapshot) -> Vec<String> {
        let mut found = Vec::new();
        let pairs = [
            ("file /", &self.files, &later.files),
            ("file /dev/shm/", &self.memory_files, &later.memory_files),
        ];
        for (prefix, before, after) in pairs {
            for path in differing(before, after) {
                let change = describe_change(before.contains_key(&path), after.contains_key(&path));
                found.push(format!("{prefix}{} {change}", path.display()));
            }
        }
        for pid in differing(&self.processes, &later.processes) {
            let (before, after) = (self.processes.get(&pid), later.processes.get(&pid));
            let (Some(before), Some(after)) = (before, after) else {
                let change = describe_change(before.is_some(), after.is_some());
                let name = before.or(after).and_then(|facts| facts.get("Name"));
                found.push(format!("process {pid} {name:?} {change}"));
                continue;
            };
            for fact in differing(before, after) {
                let value = |facts: &Facts| facts.get(&fact).cloned().unwrap_or("none".into());
                let (before, after) = (value(before), value(after));
                found.push(format!("process {pid}: {fact}: {before} became {after}"));
            }
        }
        found
    }
}

fn describe_change(before: bool, after: bool) -> &'static str {
    match (before, after) {
        (true, false) => "is missing",
        (false, true) => "is new",
        _ => "differs",
    }
}

/// Reads the processes of one sandbox.
struct Reader {
    /// Names in the upper, by file.
    names: HashMap<Inode, Vec<String>>,
    /// Where each nameless object (a pipe, a deleted file) was met first.
    first_met: HashMap<Inode, String>,
}

impl Reader {
    fn new(names: HashMap<Inode, Vec<String>>) -> Self {
        Self {
            names,
            first_met: HashMap::new(),
        }
    }

    fn read(mut self, init: u32) -> io::Result<BTreeMap<u32, Facts>> {
        // Inside, the first process is closed to others.
        let own = std::process::id();
        let namespace = pid_ns_inode(if init == 1 { own } else { init })?;
        // Inside, init has made a parent for this reader, which ends with the reader.
        let left_out = [init, own, std::os::unix::process::parent_id()];
        let mut statuses = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let Some(pid) = entry?.file_name().to_str().and_then(|n| n.parse().ok()) else {
                continue;
            };
            if !left_out.contains(&pid) && pid_ns_inode(pid).is_ok_and(|ns| ns == namespace) {
                match Status::read(pid) {
                    Ok(status) => drop(statuses.insert(status.inside, status)),
                    // A program of a launcher that has ended.
                    Err(e) if is_gone(&e) => {}
                    Err(e) => return Err(e),
                }
            }
        }
        let mut found = BTreeMap::new();
        for (inside, status) in &statuses {
            // All programs of a launcher are in its session.
            let leader = statuses.get(&status.session());
            let launched = leader.filter(|leader| leader.get("Name").starts_with(LAUNCHER));
            let facts = match launched {
                Some(launcher) if launcher.inside != *inside => continue,
                Some(launcher) => Facts::from([("Name".into(), launcher.get("Name").into())]),
                None if status.get("State").starts_with('Z') => continue,
                None => self.read_process(status, &statuses)?,
            };
            found.insert(*inside, facts);
        }
        Ok(found)
    }

    fn read_process(
        &mut self,
        status: &Status,
        all: &BTreeMap<u32, Status>,
    ) -> io::Result<BTreeMap<String, String>> {
        const KEPT: [&str; 18] = [
            "Name",
            "Umask",
            "Uid",
            "Gid",
            "Groups",
            "NSpgid",
            "NSsid",
            "SigPnd",
            "ShdPnd",
            "SigBlk",
            "SigIgn",
            "SigCgt",
            "Threads",
            "CapPrm",
            "CapEff",
            "CapBnd",
            "NoNewPrivs",
            "Seccomp",
        ];
        let pid = status.host;
        let mut facts = Facts::new();
        for key in KEPT {
            // An `NS` field has one id for each pid namespace. The sandbox's comes last.
            let value = match key.starts_with("NS") {
                true => status.get(key).split_whitespace().last().unwrap_or(""),
                false => status.get(key),
            };
            let mut value = match key {
                "Uid" | "Gid" | "Groups" => status.ids_inside(key),
                _ => value.to_owned(),
            };
            // After a dump CRIU stops a stopped process again, and that signal may still wait.
            if let ("ShdPnd", Ok(pending)) = (key, u64::from_str_radix(&value, 16)) {
                value = format!("{:016x}", pending & !(1 << (libc::SIGSTOP - 1)));
            }
            facts.insert(key.into(), value);
        }
        facts.insert(
            "stopped".into(),
            status.get("State").starts_with('T').to_string(),
        );
        let parent = all
            .values()
            .find(|s| s.host.to_string() == status.get("PPid"));
        // `all` omits the first process, so a parent that is not in it has pid 1.
        facts.insert("parent".into(), parent.map_or(1, |p| p.inside).to_string());
        for name in ["cwd", "exe"] {
            let target = fs::read_link(format!("/proc/{pid}/{name}"))?;
            facts.insert(name.into(), target.display().to_string());
        }
        facts.insert(
            "limits".into(),
            fs::read_to_string(format!("/proc/{pid}/limits"))?,
        );
        self.read_descriptors(pid, status.inside, &mut facts)?;
        self.read_memory(pid, status.inside, &mut facts)?;
        Ok(facts)
    }

    fn read_descriptors(&mut self, pid: u32, inside: u32, facts: &mut Facts) -> io::Result<()> {
        let process = Pid::from_raw(pid as i32).ok_or(io::ErrorKind::NotFound)?;
        let process = pidfd_open(process, PidfdFlags::empty())?;
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let entry = entry?;
            let number = entry.file_name().to_string_lossy().into_owned();
            let fd = number.parse().map_err(io::Error::other)?;
            let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{number}"))?;
            let target = fs::read_link(entry.path())?.display().to_string();
            let copy = File::from(pidfd_getfd(&process, fd, PidfdGetfdFlags::empty())?);
            let meta = copy.metadata()?;
            let key = format!("descriptor {number}");
            let place = format!("{key} of process {inside}");
            let target = self.label(&target, (meta.dev(), meta.ino()), &place);
            let content = describe_content(&copy)?;
            let [user, group] = [meta.uid(), meta.gid()].map(|id| id.wrapping_sub(first_id(pid)));
            let mode = match meta.is_file() {
                true => format!("mode {:o} owner {user}:{group}", meta.mode()),
                false => String::new(),
            };
            facts.insert(
                key,
                format!("{target} {mode} {content} {}", kept_info(&info)),
            );
        }
        Ok(())
    }

    /// Labels a file by its names in the upper, else by its path. Labels a nameless object by the
    /// place where it was met first.
    fn label(&mut self, target: &str, inode: Inode, place: &str) -> String {
        if let Some(names) = self.names.get(&inode) {
            return names.join(" = ");
        }
        let nameless = target.ends_with(" (deleted)") || !target.starts_with('/');
        if !nameless {
            return target.to_owned();
        }
        let kind = match target.split_once(':') {
            Some((kind, _)) if !target.starts_with('/') => kind,
            _ => "deleted file",
        };
        let first = self.first_met.entry(inode).or_insert(place.to_owned());
        // All descriptors of event counters and the like share one inode.
        match kind == "anon_inode" {
            true => target.to_owned(),
            false => format!("{kind}, first at {first}"),
        }
    }

    fn read_memory(&mut self, pid: u32, inside: u32, facts: &mut Facts) -> io::Result<()> {
        let memory = File::open(format!("/proc/{pid}/mem"))?;
        let pages = File::open(format!("/proc/{pid}/pagemap"))?;
        let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        for mapping in merge_mappings(maps.lines().filter_map(Mapping::parse)) {
            // The kernel's own pages change by themselves.
            if mapping.name.starts_with("[v") {
                continue;
            }
            let range = format!("{:x}-{:x}", mapping.from, mapping.to);
            // This link does not exist for anonymous mappings or for merged private mappings.
            let file = format!("/proc/{pid}/map_files/{range}");
            let target = match fs::metadata(&file) {
                Ok(meta) => {
                    let place = format!("mapping {range} of process {inside}");
                    self.label(&mapping.name, (meta.dev(), meta.ino()), &place)
                }
                Err(_) => mapping.name.clone(),
            };
            let content = match mapping.permissions.ends_with('s') {
                true => describe_content(&File::open(&file)?)?,
                false => {
                    let file = File::open(format!("/proc/{pid}/root{}", mapping.name));
                    mapping.private_content(&memory, &pages, file.ok().as_ref())?
                }
            };
            let (permissions, offset) = (&mapping.permissions, mapping.offset);
            facts.insert(
                format!("mapping {range}"),
                format!("{permissions} {offset:x} {target} {content}"),
            );
        }
        Ok(())
    }
}

/// A line of `/proc/PID/maps`.
struct Mapping {
    from: u64,
    to: u64,
    permissions: String,
    offset: u64,
    name: String,
}

impl Mapping {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [range, permissions, offset, _, _, name @ ..] = &words[..] else {
            return None;
        };
        let (from, to) = parse_range(range)?;
        Some(Self {
            from,
            to,
            permissions: (*permissions).into(),
            offset: u64::from_str_radix(offset, 16).ok()?,
            name: name.join(" "),
        })
    }

    /// Hashes the pages of a private mapping that differ from `file`, or without one from zeroes.
    fn private_content(
        &self,
        memory: &File,
        pages: &File,
        file: Option<&File>,
    ) -> io::Result<String> {
        let mut hash = blake3::Hasher::new();
        used_pages(memory, pages, (self.from, self.to), true, |at, page| {
            let mut below = vec![0; page.len()];
            if let Some(file) = file {
                // The rest of a last page is zero.
                let _ = file.read_at(&mut below, self.offset + at * page.len() as u64);
            }
            if below != page {
                hash.update(&at.to_le_bytes()).update(page);
            }
        })?;
        Ok(format!("pages {}", &hash.finalize().to_hex()[..16]))
    }

    /// Whether `next` goes on where this one ends, in memory and in its file.
    fn continues_in(&self, next: &Mapping) -> bool {
        let offset = match self.name.starts_with('/') {
            true => self.offset + (self.to - self.from),
            false => self.offset,
        };
        self.permissions.ends_with('p')
            && self.to == next.from
            && (&self.permissions, &self.name, offset)
                == (&next.permissions, &next.name, next.offset)
    }
}

/// Merges private mappings that the kernel may keep as one or as several.
fn merge_mappings(mappings: impl Iterator<Item = Mapping>) -> Vec<Mapping> {
    let mut merged: Vec<Mapping> = Vec::new();
    for mapping in mappings {
        match merged.last_mut() {
            Some(last) if last.continues_in(&mapping) => last.to = mapping.to,
            _ => merged.push(mapping),
        }
    }
    merged
}

/// The host's id of the user that is root in the sandbox of this process.
fn first_id(pid: u32) -> u32 {
    let map = fs::read_to_string(format!("/proc/{pid}/uid_map")).unwrap_or_default();
    let first = map.split_whitespace().nth(1);
    first.and_then(|id| id.parse().ok()).unwrap_or(0)
}

fn is_gone(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH)
}

/// `/proc/PID/status` of a process.
struct Status {
    host: u32,
    inside: u32,
    fields: HashMap<String, String>,
}

impl Status {
    fn read(host: u32) -> io::Result<Self> {
        let text = fs::read_to_string(format!("/proc/{host}/status"))?;
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        let fields: HashMap<String, String> = fields
            .map(|(key, value)| (key.to_owned(), value.trim().to_owned()))
            .collect();
        let inside = fields
            .get("NSpid")
            .and_then(|ids| ids.split_whitespace().last());
        let inside = inside.and_then(|id| id.parse().ok()).unwrap_or(0);
        Ok(Self {
            host,
            inside,
            fields,
        })
    }

    /// The first process of its session, by its number inside.
    fn session(&self) -> u32 {
        let ids = self.get("NSsid").split_whitespace();
        ids.last().and_then(|id| id.parse().ok()).unwrap_or(0)
    }

    /// Returns users or groups as seen inside: every sandbox has another range of host ids.
    fn ids_inside(&self, key: &str) -> String {
        let first = first_id(self.host);
        let ids = self.get(key).split_whitespace();
        ids.filter_map(|id| id.parse::<u32>().ok())
            .map(|id| format!("{} ", id.wrapping_sub(first)))
            .collect()
    }

    fn get(&self, key: &str) -> &str {
        self.fields.get(key).map_or("", String::as_str)
    }
}

/// Returns the length and hash of a file's bytes, or of those waiting in a pipe or socket.
/// Consumes nothing.
fn describe_content(descriptor: &File) -> io::Result<String> {
    let meta = descriptor.metadata()?;
    let kind = meta.file_type();
    let mut bytes = vec![0; 1 << 16];
    if meta.is_file() {
        bytes.resize(meta.len() as usize, 0);
        // A descriptor for writing only cannot be read; its file is compared under its name.
        if descriptor.read_exact_at(&mut bytes, 0).is_err() {
            return Ok(format!("{} bytes", meta.len()));
        }
    } else if kind.is_fifo() {
        let (reader, writer) = io::pipe()?;
        let flags = libc::SPLICE_F_NONBLOCK;
        // SAFETY: both descriptors are open.
        let copied =
            unsafe { libc::tee(descriptor.as_raw_fd(), writer.as_raw_fd(), 1 << 16, flags) };
        bytes.truncate(usize::try_from(copied).unwrap_or(0));
        drop(writer);
        io::Read::read_exact(&mut &reader, &mut bytes)?;
    } else if kind.is_socket() {
        let flags = libc::MSG_PEEK | libc::MSG_DONTWAIT;
        // SAFETY: the buffer has this length.
        let length = unsafe {
            libc::recv(
                descriptor.as_raw_fd(),
                bytes.as_mut_ptr().cast(),
                bytes.len(),
                flags,
            )
        };
        bytes.truncate(usize::try_from(length).unwrap_or(0));
    } else {
        return Ok(String::new());
    }
    let digest = blake3::hash(&bytes).to_hex();
    Ok(format!("{} bytes {}", bytes.len(), &digest[..16]))
}

/// Parses the flags of a descriptor, without the harmless flags that a restore may set or clear.
fn kept_flags(octal: &str) -> Option<i32> {
    /// The kernel's value; the C library has none on 64-bit machines.
    const O_LARGEFILE: i32 = 0o100_000;
    let flags = i32::from_str_radix(octal, 8).ok()? & !O_LARGEFILE;
    // A file made without a name comes back as a deleted one.
    let nameless = flags & libc::O_TMPFILE == libc::O_TMPFILE;
    Some(if nameless {
        flags & !libc::O_TMPFILE
    } else {
        flags
    })
}

/// Position, flags, counters and locks of a descriptor.
fn kept_info(info: &str) -> String {
    let lines = info.lines().filter_map(|line| {
        let (key, value) = line.split_once(':')?;
        let value = value.split_whitespace().collect::<Vec<_>>();
        match key {
            "mnt_id" | "ino" | "eventfd-id" | "it_value" => None,
            "flags" => Some(format!("flags {:o}", kept_flags(value.first()?)?)),
            // Keep kind, mode, access and range. Drop the lock's number, owner and inode.
            "lock" => Some(format!("lock {:?} {:?}", value.get(1..4), value.get(6..))),
            _ => {
                // Drop the ids of watched files, because a restore changes them.
                let inode = ["ino:", "sdev:", "fhandle", "f_handle:"];
                let kept = value
                    .iter()
                    .filter(|word| !inode.iter().any(|i| word.starts_with(i)));
                Some(format!(
                    "{key} {}",
                    kept.copied().collect::<Vec<_>>().join(" ")
                ))
            }
        }
    });
    lines.collect::<Vec<_>>().join(", ")
}
