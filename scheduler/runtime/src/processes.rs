//! Processes, their threads and the files they hold, read from `/proc`.
//!
//! Paths are as the processes themselves see them. Processes that end meanwhile are left out.
//!
//! `Containers` and `checkpoint` use this module, and the host daemon calls [`open_files`].

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A process of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// Its pid on the host.
    pub pid: i32,
    /// Its pid inside the sandbox.
    pub inside_pid: i32,
    /// Its short name.
    pub comm: String,
    /// Its arguments; empty for a zombie.
    pub cmdline: Vec<String>,
}

/// The way in which a process holds a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// By an open descriptor.
    Open {
        /// The descriptor.
        fd: u32,
        /// Whether the process can write through it.
        writable: bool,
    },
    /// By a memory mapping.
    Mapped {
        /// Whether writes to the mapping reach the file.
        shared_writable: bool,
    },
    /// As the program it runs.
    Program,
    /// As its working directory.
    WorkingDirectory,
    /// As its root directory.
    Root,
    /// By a watch of inotify.
    Watched,
}

/// A file that a process holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldFile {
    /// The path inside the sandbox, or the kernel's name if there is no path, like `pipe:[7]`.
    pub path: PathBuf,
    /// Whether the file has lost this name.
    pub deleted: bool,
    /// Whether it has lost this name but may still have another. `/proc` does not say which.
    pub has_other_name: bool,
    /// The way in which it is held.
    pub hold: Hold,
}

const MAX_CMDLINE_BYTES: usize = 64 * 1024;
/// The clock ticks per second in which `/proc` reports times (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads a file of `/proc` that holds the name of a process, which need not be UTF-8.
pub(crate) fn read_lossy(path: impl AsRef<Path>) -> Option<String> {
    // Such files tell no size, so `fs::read` would ask for it in vain and begin with 32 bytes.
    let mut file = fs::File::open(path).ok()?.take(u64::MAX);
    let mut bytes = Vec::with_capacity(4096);
    file.read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8(bytes);
    Some(text.unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

/// Reads a process, unless it has ended.
pub fn read_process(pid: i32) -> Option<Process> {
    let status = read_lossy(format!("/proc/{pid}/status"))?;
    let inside_pids = find_field(&status, "NSpid:")?;
    let inside_pid = inside_pids.split_whitespace().last()?.parse().ok()?;
    let mut cmdline = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    cmdline.truncate(MAX_CMDLINE_BYTES);
    let cmdline = cmdline
        .split(|b| *b == 0)
        .map(|a| String::from_utf8_lossy(a).into_owned());
    let mut cmdline: Vec<String> = cmdline.collect();
    cmdline.pop_if(|last| last.is_empty());
    Some(Process {
        pid,
        inside_pid,
        comm: find_field(&status, "Name:")?.to_owned(),
        cmdline,
    })
}

/// Returns the start of a process in clock ticks since the boot, unless it has ended.
pub(crate) fn read_start_ticks(pid: i32) -> Option<u64> {
    let stat = read_lossy(format!("/proc/{pid}/stat"))?;
    // A name may contain anything, so count from its end: the start is the 20th field after it.
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(19)?.parse().ok()
}

/// Returns the CPU time of a process, unless it has ended.
pub(crate) fn read_cpu_time(pid: i32) -> Option<Duration> {
    let stat = read_lossy(format!("/proc/{pid}/stat"))?;
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    let ticks: f64 = times.filter_map(|time| time.parse::<f64>().ok()).sum();
    Duration::try_from_secs_f64(ticks / TICKS_PER_SECOND).ok()
}

/// Returns for how long a process has existed, unless it has ended.
pub fn read_age(pid: i32) -> Option<Duration> {
    let started = read_start_ticks(pid)? as f64;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime: f64 = uptime.split(' ').next()?.parse().ok()?;
    Duration::try_from_secs_f64((uptime - started / TICKS_PER_SECOND).max(0.0)).ok()
}

/// Returns the value of a line like `Name:\tsh` in a file of `/proc`.
pub(crate) fn find_field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.map(str::trim)
}

/// Returns the host pid of a thread's tracer, from its `status`.
pub(crate) fn find_tracer(status: &str) -> Option<&str> {
    find_field(status, "TracerPid:").filter(|pid| *pid != "0")
}

/// Tells what a process and the threads that it traces are waiting for, with a line for each.
pub(crate) fn describe_waits(tracer: i32) -> Vec<String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()));
    let describe = |tid: i32| {
        let read = |name: &str| read_lossy(format!("/proc/{tid}/{name}")).unwrap_or_default();
        let status = read("status");
        (tid == tracer || find_tracer(&status) == Some(&tracer.to_string())).then(|| {
            let [name, state] = ["Name:", "State:"].map(|key| find_field(&status, key));
            let (name, state) = (name.unwrap_or_default(), state.unwrap_or_default());
            format!("{tid} {name}: {state} in {}", read("wchan"))
        })
    };
    Vec::from_iter(list_threads(&pids).into_iter().filter_map(describe))
}

/// Lists the threads of these processes, except ended ones.
pub(crate) fn list_threads(pids: &[i32]) -> Vec<i32> {
    let mut threads = Vec::new();
    for pid in pids {
        for entry in fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let tid: Option<i32> = entry.file_name().to_str().and_then(|n| n.parse().ok());
            let state = read_task_state(&entry.path());
            threads.extend(tid.filter(|_| !matches!(state, None | Some('Z' | 'X'))));
        }
    }
    threads
}

/// Returns the thread under which `/proc` shows the memory and the files of a process: its main
/// thread, or the oldest other one if that has ended.
pub(crate) fn find_living_thread(pid: i32) -> i32 {
    if !has_ended(pid) {
        return pid;
    }
    list_threads(&[pid]).first().copied().unwrap_or(pid)
}

/// Returns whether a process holds nothing any more. A zombie counts: only its parent can reap it.
pub(crate) fn has_ended(pid: i32) -> bool {
    let state = read_task_state(Path::new(&format!("/proc/{pid}")));
    matches!(state, None | Some('Z' | 'X'))
}

/// Reads the state letter of a process or thread from its directory in `/proc`.
pub(crate) fn read_task_state(dir: &Path) -> Option<char> {
    let stat = read_lossy(dir.join("stat"))?;
    let (_, fields) = stat.rsplit_once(')')?;
    fields.chars().nth(1)
}

/// Returns whether a thread sleeps in one of these kernel functions.
pub(crate) fn is_sleeping_in(tid: i32, functions: &[&str]) -> bool {
    let read = |name: &str| read_lossy(format!("/proc/{tid}/{name}")).unwrap_or_default();
    let mut function = read("wchan");
    if function.trim() == "0" {
        // A thread that just fell asleep may still be in a run queue, and then the kernel names no
        // function. Reading its system call takes it out of there.
        read("syscall");
        function = read("wchan");
    }
    functions.contains(&function.trim())
}

/// Removes the kernel's mark for a lost name from a path. `links` is the link count, if known.
/// Returns the path and whether the name is lost.
fn split_deleted(pid: i32, path: &[u8], links: Option<u64>) -> (PathBuf, bool) {
    let whole = || PathBuf::from(OsStr::from_bytes(path));
    let Some(name) = path.strip_suffix(b" (deleted)") else {
        return (whole(), false);
    };
    // A file may really have such a name: then it has links, and this path leads to it.
    if links != Some(0) {
        let mut seen = format!("/proc/{pid}/root").into_bytes();
        seen.extend_from_slice(path);
        if fs::symlink_metadata(OsStr::from_bytes(&seen)).is_ok() {
            return (whole(), false);
        }
    }
    (PathBuf::from(OsStr::from_bytes(name)), true)
}

fn read_held_link(pid: i32, name: &str, hold: Hold) -> Option<HeldFile> {
    let at = format!("/proc/{pid}/{name}");
    let target = fs::read_link(&at).ok()?;
    let links = fs::metadata(&at).ok().map(|m| m.nlink());
    let (path, deleted) = split_deleted(pid, target.as_os_str().as_bytes(), links);
    Some(HeldFile {
        path,
        deleted,
        has_other_name: deleted && links != Some(0),
        hold,
    })
}

fn is_writable(pid: i32, fd: u32) -> bool {
    let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).unwrap_or_default();
    let flags = find_field(&info, "flags:");
    match flags.and_then(|f| i32::from_str_radix(f, 8).ok()) {
        Some(flags) => flags & libc::O_ACCMODE != libc::O_RDONLY,
        // With unknown flags, assume that the descriptor is writable.
        None => true,
    }
}

/// A mapped file, as a line of `maps` describes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MappedFile {
    path: Vec<u8>,
    /// Whether writes to the mapping reach the file.
    shared_writable: bool,
    /// The mapping's addresses, which name it in `map_files`.
    range: String,
}

fn parse_mapping(line: &[u8]) -> Option<MappedFile> {
    let mut rest = line;
    // Before the path come addresses, permissions (like `rw-s`), offset, device and inode.
    let mut fields: [&[u8]; 5] = [b""; 5];
    for field in &mut fields {
        rest = rest.trim_ascii_start();
        let end = rest.iter().position(|b| *b == b' ').unwrap_or(rest.len());
        (*field, rest) = rest.split_at(end);
    }
    let path = rest.trim_ascii_start();
    // `maps` pads low addresses with zeros, and `map_files` does not.
    let (start, end) = str::from_utf8(fields[0]).ok()?.split_once('-')?;
    let range = [start, end].map(|address| address.trim_start_matches('0'));
    (path.first() == Some(&b'/')).then(|| MappedFile {
        // `maps` escapes only the line end.
        path: replace_bytes(path, b"\\012", b"\n"),
        shared_writable: fields[1].get(1) == Some(&b'w') && fields[1].get(3) == Some(&b's'),
        range: range.join("-"),
    })
}

/// Lists the files that a process holds. Fails if the process has ended or cannot be read.
pub fn open_files(pid: i32) -> io::Result<Vec<HeldFile>> {
    let (pid, mut held) = (find_living_thread(pid), Vec::new());
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Some(fd) = entry?.file_name().to_str().and_then(|n| n.parse().ok()) else {
            continue;
        };
        held.extend(read_held_link(
            pid,
            &format!("fd/{fd}"),
            Hold::Open {
                fd,
                writable: is_writable(pid, fd),
            },
        ));
    }
    let maps = fs::read(format!("/proc/{pid}/maps"))?;
    let mut mapped: Vec<MappedFile> = maps
        .split(|b| *b == b'\n')
        .filter_map(parse_mapping)
        .collect();
    // Of equal paths keep a writable one.
    mapped.sort_by(|a, b| {
        let by_path = a.path.cmp(&b.path);
        by_path.then(b.shared_writable.cmp(&a.shared_writable))
    });
    mapped.dedup_by(|a, b| a.path == b.path);
    for MappedFile {
        path,
        shared_writable,
        range,
    } in mapped
    {
        let (path, deleted) = split_deleted(pid, &path, None);
        let links = || fs::metadata(format!("/proc/{pid}/map_files/{range}")).map(|m| m.nlink());
        held.push(HeldFile {
            path,
            deleted,
            has_other_name: deleted && !matches!(links(), Ok(0)),
            hold: Hold::Mapped { shared_writable },
        });
    }
    held.extend(read_held_link(pid, "exe", Hold::Program));
    held.extend(read_held_link(pid, "cwd", Hold::WorkingDirectory));
    held.extend(read_held_link(pid, "root", Hold::Root));
    Ok(held)
}

/// Finds the files on disks that a process holds though they have no name any more: their device
/// and inode, with the bytes that they take. It looks at the mappings and at the descriptors `fds`.
pub(crate) fn find_deleted_files(pid: i32, fds: &[i32]) -> Vec<((u64, u64), u64)> {
    let is_deleted = |target: &[u8]| target.ends_with(b" (deleted)");
    let open = (fds.iter()).map(|fd| PathBuf::from(format!("/proc/{pid}/fd/{fd}")));
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mapped = maps.split(|b| *b == b'\n').filter_map(parse_mapping);
    let mapped = mapped.filter(|mapping| is_deleted(&mapping.path));
    let mapped = mapped.map(|m| PathBuf::from(format!("/proc/{pid}/map_files/{}", m.range)));
    open.chain(mapped)
        .filter_map(|at| measure_deleted_file(&at))
        .collect()
}

fn measure_deleted_file(at: &Path) -> Option<((u64, u64), u64)> {
    let file = fs::metadata(at).ok()?;
    // The estimate of process images already counts files on tmpfs as shared memory.
    let is_on_disk = rustix::fs::statfs(at).is_ok_and(|fs| fs.f_type != libc::TMPFS_MAGIC);
    let is_lost = file.is_file() && file.nlink() == 0 && is_on_disk;
    is_lost.then(|| ((file.dev(), file.ino()), file.blocks() * 512))
}

fn replace_bytes(text: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(tail) = rest.strip_prefix(from) {
            out.extend_from_slice(to);
            rest = tail;
        } else {
            out.push(rest[0]);
            rest = &rest[1..];
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_of_untraced_processes_are_left_out() {
        let waits = describe_waits(std::process::id() as i32);
        assert_eq!(waits.len(), 1, "{waits:?}");
        assert!(waits[0].starts_with(&format!("{} ", std::process::id())));
    }

    #[test]
    fn only_traced_thread_has_a_tracer() {
        assert_eq!(find_tracer("Name:\tsh\nTracerPid:\t0\n"), None);
        assert_eq!(find_tracer("Name:\tsh\nTracerPid:\t71\n"), Some("71"));
    }

    #[test]
    fn mapping_path_with_spaces_is_parsed_whole() {
        let line = b"7f00-7f01 rw-s 00000000 00:20 12      /tmp/a b (deleted)";
        let file = |path: &str, shared_writable| {
            Some(MappedFile {
                path: path.into(),
                shared_writable,
                range: "7f00-7f01".into(),
            })
        };
        assert_eq!(parse_mapping(line), file("/tmp/a b (deleted)", true));
        assert_eq!(
            parse_mapping(b"7f00-7f01 r-xp 00000000 00:20 12 /bin/sh"),
            file("/bin/sh", false)
        );
        assert_eq!(
            parse_mapping(b"7f00-7f01 rw-p 00000000 00:00 0 [heap]"),
            None
        );
        assert_eq!(parse_mapping(b""), None);
        assert_eq!(replace_bytes(b"a\\012b", b"\\012", b"\n"), b"a\nb");
    }

    #[test]
    fn age_of_a_process_is_read() {
        let age = read_age(std::process::id() as i32).expect("this process is there");
        let uptime = read_age(1).expect("a first process");
        assert!(age <= uptime, "{age:?} {uptime:?}");
        assert_eq!(read_age(i32::MAX), None);
    }

    #[test]
    fn deleted_file_is_found_with_the_space_that_it_takes() {
        // Not in the directory for temporary files, which may lie in memory.
        let mut file = tempfile::tempfile_in(".").expect("a file without a name");
        let again = file.try_clone().expect("a second descriptor");
        std::io::Write::write_all(&mut file, &[1; 100_000]).expect("written");
        file.sync_all().expect("stored");
        let meta = file.metadata().expect("there");
        let fds = [&file, &again].map(std::os::fd::AsRawFd::as_raw_fd);
        let found = find_deleted_files(std::process::id() as i32, &fds);
        let mut same = found
            .iter()
            .filter(|(id, _)| *id == (meta.dev(), meta.ino()));
        let (_, bytes) = same.next().expect("found");
        assert!(*bytes >= 100_000, "{bytes}");
        assert_eq!(same.count(), 1, "one for each descriptor");
    }

    #[test]
    fn open_deleted_and_mapped_files_of_a_process_are_listed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (kept, gone, odd) = (
            dir.path().join("kept"),
            dir.path().join("gone"),
            dir.path().join("odd (deleted)"),
        );
        let _kept = fs::File::create(&kept).expect("made");
        let _gone = fs::File::create(&gone).expect("made");
        fs::write(&odd, "").expect("made");
        let _odd = fs::File::open(&odd).expect("opened");
        fs::remove_file(&gone).expect("removed");
        let pid = std::process::id() as i32;
        let held = open_files(pid).expect("this process is there");
        let find = |p: &PathBuf| {
            held.iter()
                .find(|h| h.path == *p)
                .map(|h| (h.deleted, h.hold))
        };
        assert!(matches!(
            find(&kept),
            Some((false, Hold::Open { writable: true, .. }))
        ));
        assert!(matches!(
            find(&gone),
            Some((true, Hold::Open { writable: true, .. }))
        ));
        assert!(matches!(
            find(&odd),
            Some((
                false,
                Hold::Open {
                    writable: false,
                    ..
                }
            ))
        ));
        assert!(held.iter().any(|h| h.hold == Hold::Program));
        assert!(held.iter().any(|h| matches!(h.hold, Hold::Mapped { .. })));
        let me = read_process(pid).expect("this process is there");
        assert_eq!(me.pid, pid);
        assert!(!me.cmdline.is_empty());
    }
}
