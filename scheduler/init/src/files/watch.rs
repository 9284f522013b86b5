//! `init files watch`: watches a directory with inotify. Each line of output is a list of events.

use super::listing::{FileInfo, Lister};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::{Errno, retry_on_intr};
use serde::Serialize;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The most events that wait to be printed. One `lost` event stands for all further ones.
const MAX_EVENTS: usize = 4096;
/// Every CRIU dump makes a directory with such a name in `/tmp`, and removes it.
const DUMP_DIR_PREFIX: &[u8] = b"cr-tmpfs.";
const NEW_NAME: ReadFlags = ReadFlags::CREATE.union(ReadFlags::MOVED_TO);
const KINDS: [(ReadFlags, &str); 5] = [
    (NEW_NAME, "created"),
    (ReadFlags::MODIFY, "written"),
    (ReadFlags::DELETE, "removed"),
    (ReadFlags::MOVED_FROM, "moved"),
    (ReadFlags::ATTRIB, "metadata"),
];

/// The `FileEvent` of the host's API.
#[derive(Serialize, PartialEq)]
struct FileEvent {
    path: String,
    kind: &'static str,
}

/// An event with the present state of its file, if that was asked for and the file is there.
#[derive(Serialize)]
struct ReportedEvent {
    #[serde(flatten)]
    event: FileEvent,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<FileInfo>,
}

pub(super) struct Watcher {
    inotify: OwnedFd,
    top: PathBuf,
    is_recursive: bool,
    has_entries: bool,
    /// The path from `top` of each watched directory.
    dirs: HashMap<i32, PathBuf>,
    events: Vec<FileEvent>,
}

impl Watcher {
    pub(super) fn new(top: &Path, is_recursive: bool) -> io::Result<Self> {
        let mut watcher = Self {
            inotify: inotify::init(CreateFlags::NONBLOCK)?,
            top: top.to_owned(),
            is_recursive,
            has_entries: false,
            dirs: HashMap::new(),
            events: Vec::new(),
        };
        watcher.add_dir(Path::new(""))?;
        // `add_dir` reports existing entries as created, which is wrong at the start.
        watcher.events.clear();
        Ok(watcher)
    }

    pub(super) fn with_entries(self, has_entries: bool) -> Self {
        Self {
            has_entries,
            ..self
        }
    }

    /// Prints an empty list to show that the watch has begun. Then prints events as they come or,
    /// with `on_request`, one list for each byte on stdin.
    pub(super) fn report(mut self, on_request: bool) -> io::Result<()> {
        let stdin = io::stdin();
        self.print_events()?;
        loop {
            let mut fds = vec![PollFd::new(&self.inotify, PollFlags::IN)];
            fds.extend(on_request.then(|| PollFd::new(&stdin, PollFlags::IN)));
            retry_on_intr(|| poll(&mut fds, None))?;
            let is_asked = fds.get(1).is_some_and(|fd| !fd.revents().is_empty());
            if is_asked && rustix::io::read(&stdin, &mut [0])? == 0 {
                return Ok(());
            }
            // Read even without a request: a checkpoint keeps no events that wait in the kernel.
            self.read_events()?;
            if is_asked || !on_request && !self.events.is_empty() {
                self.print_events()?;
            }
        }
    }

    fn print_events(&mut self) -> io::Result<()> {
        let lister = self.has_entries.then(Lister::new);
        let events = std::mem::take(&mut self.events).into_iter();
        let reported = events.map(|event| {
            // After a removal or a move, a file at the same path is another one.
            let stays = matches!(event.kind, "created" | "written" | "metadata");
            let lister = lister.as_ref().filter(|_| stays);
            let entry = lister.and_then(|l| l.describe(&self.top.join(&event.path)).ok());
            ReportedEvent { event, entry }
        });
        let line = serde_json::to_string(&reported.collect::<Vec<_>>())?;
        writeln!(io::stdout(), "{line}")
    }

    /// Watches a directory. A recursive watch reports its entries as created, since they may have
    /// appeared before the watch began.
    fn add_dir(&mut self, dir: &Path) -> io::Result<()> {
        let wanted = KINDS.iter().fold(0, |all, (flags, _)| all | flags.bits());
        let flags = WatchFlags::from_bits_retain(wanted) | WatchFlags::ONLYDIR;
        let watch = inotify::add_watch(&self.inotify, self.top.join(dir), flags)?;
        self.dirs.insert(watch, dir.to_owned());
        if !self.is_recursive {
            return Ok(());
        }
        for entry in std::fs::read_dir(self.top.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            self.push_event(&path, "created");
            if entry.file_type()?.is_dir() {
                self.add_subdir(&path)?;
            }
        }
        Ok(())
    }

    /// Watches a directory, unless it is gone already or the job's user may not read it.
    fn add_subdir(&mut self, dir: &Path) -> io::Result<()> {
        use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        match self.add_dir(dir) {
            Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(()),
            added => added,
        }
    }

    fn read_events(&mut self) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 16 * 1024];
        let mut reader = inotify::Reader::new(self.inotify.try_clone()?, &mut buffer);
        loop {
            match reader.next() {
                Err(Errno::AGAIN) => return Ok(()),
                event => self.handle_event(&event?)?,
            }
        }
    }

    fn handle_event(&mut self, event: &inotify::Event<'_>) -> io::Result<()> {
        let flags = event.events();
        if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
            self.push_event(Path::new(""), "lost");
        }
        if flags.contains(ReadFlags::IGNORED) {
            self.dirs.remove(&event.wd());
        }
        let Some((dir, name)) = self.dirs.get(&event.wd()).zip(event.file_name()) else {
            return Ok(());
        };
        if name.to_bytes().starts_with(DUMP_DIR_PREFIX) {
            return Ok(());
        }
        let path = dir.join(OsStr::from_bytes(name.to_bytes()));
        for (_, kind) in KINDS.iter().filter(|(of, _)| flags.intersects(*of)) {
            self.push_event(&path, kind);
        }
        if flags.contains(ReadFlags::ISDIR | ReadFlags::MOVED_FROM) {
            self.dirs.retain(|_, dir| !dir.starts_with(&path));
        }
        if self.is_recursive && flags.contains(ReadFlags::ISDIR) && flags.intersects(NEW_NAME) {
            self.add_subdir(&path)?;
        }
        Ok(())
    }

    fn push_event(&mut self, path: &Path, kind: &'static str) {
        let (path, kind) = match self.events.len() {
            MAX_EVENTS.. => (String::new(), "lost"),
            _ => (path.display().to_string(), kind),
        };
        let event = FileEvent { path, kind };
        if self.events.last() != Some(&event) {
            self.events.push(event);
        }
    }
}
