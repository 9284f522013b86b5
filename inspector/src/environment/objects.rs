//! Kernel objects that the processes of a sandbox hold: descriptors, limits, pending signals. They
//! become `Environment::objects`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawDir, openat, statat};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::descriptors::{
    Connections, count_waiting_bytes, describe_pipe, describe_socket, describe_terminal,
    is_terminal_major,
};
use super::entries::{process_key, short_hash, shorten};
use crate::processes::procfs::{is_process_gone, open_directory, read_at, read_link_at};

/// Most descriptors of one process.
const MAX_DESCRIPTORS: usize = 4096;
/// Most open files of one name that a descriptor is compared with.
const MAX_COMPARED: usize = 8;
/// Most open files that are remembered. Others are read each time they are met.
const MAX_REMEMBERED: usize = 256;

/// Lines of `fdinfo` that are compared. Others are constant, or are times that pass by themselves.
///
/// Position and flags belong to the open file, which another process may share. So do the targets
/// of an epoll or inotify descriptor and the interval of a timer.
const COMPARED_LINES: [&str; 9] = [
    "pos:",
    "flags:",
    "eventfd-count:",
    "sigmask:",
    "ticks:",
    "lock:",
    "tfd:",
    "inotify wd:",
    "it_interval:",
];

/// Reads the objects of the processes of one sandbox, one process after the other.
#[derive(Debug, Default)]
pub(super) struct ObjectReader {
    /// State by `process PID` or `process PID descriptor N NAME`.
    pub(super) objects: BTreeMap<String, String>,
    /// Established TCP connections.
    pub(super) connections: Connections,
    /// Open files that were read already, by name.
    known: HashMap<String, Vec<KnownFile>>,
    /// The number of files in `known`, over all names.
    remembered: usize,
}

/// An open file with its state. Holding it until the end of the reading keeps its identity: it is
/// the file that was read, even if the descriptor now belongs to another one.
#[derive(Debug)]
struct KnownFile {
    /// This process. Asking for its id is a system call.
    holder: u32,
    file: OwnedFd,
    state: String,
}

impl ObjectReader {
    /// Adds the objects of a process.
    pub(super) fn add_process(&mut self, pid: u32) -> io::Result<()> {
        let key = process_key(pid);
        let directory = open_directory(format!("/proc/{pid}"))?;
        self.objects
            .insert(key.clone(), read_process_state(&directory)?);
        let mut process = InspectedProcess::open(pid, directory)?;
        for (count, fd) in process.list_descriptors()?.into_iter().enumerate() {
            if count >= MAX_DESCRIPTORS {
                return Err(io::Error::other(format!(
                    "{key} has more than {MAX_DESCRIPTORS} descriptors"
                )));
            }
            match self.read_descriptor(&mut process, fd) {
                Ok((name, state)) => {
                    let key = format!("{key} descriptor {fd} {name}");
                    self.objects.insert(key, state);
                }
                // It was closed meanwhile.
                Err(e) if is_process_gone(&e) || e.raw_os_error() == Some(libc::EBADF) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Returns the name and the state of a descriptor.
    ///
    /// Many descriptors are inherited and share one open file, which is read only once.
    /// Close-on-exec and record locks are not shared, but only a process that runs can change them.
    fn read_descriptor(
        &mut self,
        process: &mut InspectedProcess,
        fd: i32,
    ) -> io::Result<(String, String)> {
        let number = fd.to_string();
        let name = shorten(read_link_at(&process.descriptors, &number)?);
        // Many processes open it for themselves, and reading it costs less than the comparisons.
        if name == "/dev/null" {
            let state = process.read_descriptor_state(&name, &number, fd, &mut self.connections)?;
            return Ok((name, state));
        }
        let same_name = self.known.entry(name.clone()).or_default();
        let known = same_name.iter().find(|known| known.is_at(process.pid, fd));
        if let Some(known) = known {
            return Ok((name, known.state.clone()));
        }
        let has_room = self.remembered < MAX_REMEMBERED && same_name.len() < MAX_COMPARED;
        let file = has_room.then(|| process.duplicate(fd).ok()).flatten();
        let state = process.read_descriptor_state(&name, &number, fd, &mut self.connections)?;
        let known = file.map(|file| KnownFile {
            holder: std::process::id(),
            file,
            state: state.clone(),
        });
        // The same file was there before and after the reading, so it is the one that was read.
        if let Some(known) = known.filter(|known| known.is_at(process.pid, fd)) {
            self.remembered += 1;
            same_name.push(known);
        }
        Ok((name, state))
    }
}

impl KnownFile {
    fn is_at(&self, pid: u32, fd: i32) -> bool {
        is_same_open_file((self.holder, self.file.as_raw_fd()), (pid, fd))
    }
}

/// Whether the descriptors of two processes share one open file. False if the kernel cannot tell.
/// Each argument is a process id and a descriptor.
fn is_same_open_file(one: (u32, i32), other: (u32, i32)) -> bool {
    const KCMP_FILE: i32 = 0;
    // SAFETY: numbers only.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, one.0, other.0, KCMP_FILE, one.1, other.1) };
    order == 0
}

/// Reads the state that others can change while the process does not run.
fn read_process_state(directory: &OwnedFd) -> io::Result<String> {
    let read = |name: &str| read_at(directory, name);
    let (stat, status) = (read("stat")?, read("status")?);
    let stat = String::from_utf8_lossy(&stat);
    let fields: Vec<&str> = stat
        .rsplit_once(") ")
        .map(|(_, rest)| rest.split_ascii_whitespace().collect())
        .unwrap_or_default();
    // Numbered as in proc(5); the first two fields come before the parenthesis.
    let field = |number: usize| fields.get(number - 3).copied().unwrap_or("?");
    let status = String::from_utf8_lossy(&status);
    let line = |key: &str| {
        let line = status.lines().find_map(|l| l.strip_prefix(key));
        line.map_or("?", str::trim).to_owned()
    };
    let limits = short_hash(&read("limits")?);
    let oom = read("oom_score_adj")?;
    // Another process may rename or remove these directories. A zombie has none.
    let [cwd, root] = ["cwd", "root"].map(|name| read_link_at(directory, name).unwrap_or_default());
    let directories = short_hash(format!("{cwd}\0{root}").as_bytes());
    Ok(format!(
        "group {} session {} terminal {} foreground {} nice {} policy {} {} signals {} {} \
         processors {} limits {} oom {} directories {directories}",
        field(5),
        field(6),
        field(7),
        field(8),
        field(19),
        field(41),
        field(40),
        line("SigPnd:"),
        line("ShdPnd:"),
        line("Cpus_allowed:"),
        limits,
        String::from_utf8_lossy(&oom).trim(),
    ))
}

/// Removes the pending signals from a state of [`read_process_state`]. Other states stay.
pub(super) fn remove_pending_signals(state: &mut String) {
    if let Some((start, rest)) = state.split_once(" signals ")
        && let Some((_, end)) = rest.split_once(" processors ")
    {
        *state = format!("{start} processors {end}");
    }
}

/// A process whose descriptors are read.
struct InspectedProcess {
    pid: u32,
    /// Its directory in `/proc`.
    directory: OwnedFd,
    descriptors: OwnedFd,
    /// A pidfd, opened when first needed.
    handle: Option<OwnedFd>,
}

impl InspectedProcess {
    fn open(pid: u32, directory: OwnedFd) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self {
            pid,
            descriptors: openat(&directory, "fd", flags, Mode::empty())?,
            directory,
            handle: None,
        })
    }

    fn list_descriptors(&self) -> io::Result<Vec<i32>> {
        let mut buffer = Vec::with_capacity(8 << 10);
        let mut entries = RawDir::new(&self.descriptors, buffer.spare_capacity_mut());
        let mut found = Vec::new();
        while let Some(entry) = entries.next() {
            let entry = entry?;
            let number = entry.file_name().to_str().ok();
            found.extend(number.and_then(|n| n.parse::<i32>().ok()));
        }
        Ok(found)
    }

    /// Duplicates a descriptor into this process. Both share the open file.
    fn duplicate(&mut self, fd: i32) -> io::Result<OwnedFd> {
        let handle = match self.handle.take() {
            Some(handle) => handle,
            None => {
                let pid = Pid::from_raw(self.pid.cast_signed());
                let gone = io::Error::from_raw_os_error(libc::ESRCH);
                pidfd_open(pid.ok_or(gone)?, PidfdFlags::empty())?
            }
        };
        let handle = self.handle.insert(handle);
        Ok(pidfd_getfd(handle, fd, PidfdGetfdFlags::empty())?)
    }

    fn read_descriptor_state(
        &mut self,
        name: &str,
        number: &str,
        fd: i32,
        connections: &mut Connections,
    ) -> io::Result<String> {
        let info = read_at(&self.directory, &format!("fdinfo/{number}"))?;
        let info = String::from_utf8_lossy(&info);
        let lines = info
            .lines()
            .filter(|l| COMPARED_LINES.iter().any(|p| l.starts_with(p)));
        let mut state = lines
            .map(|l| l.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
            .join(" ");
        if name.starts_with("socket:[") {
            state.push_str(&describe_socket(&self.duplicate(fd)?, connections)?);
        } else if name.starts_with("pipe:[") {
            state.push_str(&describe_pipe(&self.duplicate(fd)?)?);
        } else if name.starts_with("anon_inode:inotify") {
            let waiting = count_waiting_bytes(&self.duplicate(fd)?).unwrap_or(0);
            state.push_str(&format!(" waiting {waiting}"));
        } else if !name.starts_with("anon_inode:") {
            state.push_str(&self.read_file_state(name, number, fd)?);
        }
        Ok(shorten(state))
    }

    /// Reads the state of a descriptor that has a name in a file system.
    fn read_file_state(&mut self, name: &str, number: &str, fd: i32) -> io::Result<String> {
        let meta = statat(&self.descriptors, number, AtFlags::empty())?;
        match FileType::from_raw_mode(meta.st_mode) {
            FileType::Fifo => describe_pipe(&self.duplicate(fd)?),
            FileType::CharacterDevice if is_terminal_major(libc::major(meta.st_rdev)) => {
                Ok(describe_terminal(&self.duplicate(fd)?))
            }
            _ if name.starts_with("/memfd:") => Ok(format!(
                " size {} changed {}.{}",
                meta.st_size, meta.st_mtime, meta.st_mtime_nsec
            )),
            _ => Ok(String::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::descriptors::Connection;
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    /// Reads one descriptor of this process. Parallel tests close and reuse the others.
    fn read_own(reader: &mut ObjectReader, fd: &impl AsRawFd) -> String {
        let pid = std::process::id();
        let directory = open_directory(format!("/proc/{pid}")).expect("a directory");
        let mut process = InspectedProcess::open(pid, directory).expect("a process");
        let read = reader.read_descriptor(&mut process, fd.as_raw_fd());
        read.expect("readable").1
    }

    fn state_of(fd: &impl AsRawFd) -> String {
        read_own(&mut ObjectReader::default(), fd)
    }

    #[test]
    fn contents_of_pipe_are_compared_and_kept() {
        let (mut reader, mut writer) = io::pipe().expect("a pipe");
        let empty = state_of(&reader);
        writer.write_all(b"one").expect("written");
        let one = state_of(&reader);
        assert_ne!(empty, one);
        let mut read = [0; 3];
        reader.read_exact(&mut read).expect("still there");
        assert_eq!((&read, state_of(&reader)), (b"one", empty));
        writer.write_all(b"two").expect("written");
        assert_ne!(state_of(&reader), one, "same length, other bytes");
    }

    #[test]
    fn contents_of_socket_are_compared_and_kept() {
        let (mut a, mut b) = UnixStream::pair().expect("a pair");
        let empty = state_of(&b);
        a.write_all(b"hello").expect("written");
        assert_ne!(empty, state_of(&b));
        let mut read = [0; 5];
        b.read_exact(&mut read).expect("still there");
        assert_eq!(&read, b"hello");
    }

    #[test]
    fn waiting_connection_changes_listener() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let before = state_of(&listener);
        assert_eq!(before, state_of(&listener));
        let at = listener.local_addr().expect("an address");
        let client = std::net::TcpStream::connect(at).expect("a connection");
        assert_ne!(before, state_of(&listener));
        let connection = Connection {
            local: client.local_addr().expect("an address"),
            remote: at,
        };
        let mut reader = ObjectReader::default();
        read_own(&mut reader, &client);
        assert!(reader.connections.contains(&connection));
    }

    #[test]
    fn waiting_connection_changes_unix_listener() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("socket");
        let listener = std::os::unix::net::UnixListener::bind(&path).expect("a listener");
        let before = state_of(&listener);
        let _client = UnixStream::connect(&path).expect("a connection");
        assert_ne!(before, state_of(&listener));
        assert_ne!(state_of(&listener), state_of(&listener), "more may come");
    }

    #[test]
    fn new_name_of_its_file_changes_unix_listener() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name| dir.path().join(name);
        let listener = std::os::unix::net::UnixListener::bind(at("old")).expect("a listener");
        let bound = state_of(&listener);
        assert_eq!(bound, state_of(&listener));
        std::fs::rename(at("old"), at("new")).expect("renamed");
        assert_ne!(bound, state_of(&listener));
        std::fs::hard_link(at("new"), at("link")).expect("linked");
        assert_ne!(state_of(&listener), state_of(&listener), "a link may move");
    }

    #[test]
    fn removal_of_its_directory_changes_process() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = std::process::Command::new("cat");
        let command = command
            .current_dir(&dir)
            .stdin(std::process::Stdio::piped());
        let mut child = command.spawn().expect("started");
        let process = open_directory(format!("/proc/{}", child.id())).expect("a directory");
        let before = read_process_state(&process).expect("read");
        dir.close().expect("removed");
        assert_ne!(before, read_process_state(&process).expect("read"));
        child.wait().expect("ended");
    }

    #[test]
    fn pending_error_of_socket_is_left_to_its_process() {
        let (near, mut far) = UnixStream::pair().expect("a pair");
        far.write_all(b"never read").expect("written");
        drop(near);
        let _ = state_of(&far);
        let error = far.read(&mut [0; 8]).expect_err("the error still waits");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn size_of_terminal_is_compared() {
        use rustix::pty::{OpenptFlags, openpt};
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        let before = state_of(&master);
        let mut size = rustix::termios::tcgetwinsize(&master).expect("a size");
        size.ws_col += 7;
        rustix::termios::tcsetwinsize(&master, size).expect("set");
        assert_ne!(before, state_of(&master));
    }
}
