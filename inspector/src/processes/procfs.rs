//! Reads files of `/proc` in few system calls: one boundary reads dozens of them. `environment`,
//! `files` and `proc_tasks` share these helpers.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Large enough for most files of one process.
const BUFFER: usize = 8 << 10;

/// Reads a whole file.
pub(crate) fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_to_end(&File::open(path)?)
}

/// Reads an open file from its position to its end.
///
/// The standard library begins with very small reads; this takes two calls for most files.
pub(crate) fn read_to_end(mut file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; BUFFER];
    let mut len = 0;
    loop {
        match file.read(&mut bytes[len..]) {
            Ok(0) => {
                bytes.truncate(len);
                return Ok(bytes);
            }
            Ok(n) => len += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
        if len == bytes.len() {
            bytes.resize(2 * len, 0);
        }
    }
}

/// Opens a directory, so that its files are found without a look-up of the process each time.
pub(crate) fn open_directory(path: String) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?)
}

/// Reads a file that the kernel generates in one piece, like `status` and unlike `maps`.
///
/// A read that does not fill the buffer is the whole file, which saves a second call.
pub(crate) fn read_at(directory: &OwnedFd, name: &str) -> io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::openat(directory, name, flags, Mode::empty())?);
    let mut bytes = vec![0; BUFFER];
    let len = file.read(&mut bytes)?;
    if len == bytes.len() {
        file.rewind()?;
        return read_to_end(&file);
    }
    bytes.truncate(len);
    Ok(bytes)
}

/// Reads the target of a symbolic link in an open directory.
pub(crate) fn read_link_at(directory: &OwnedFd, name: &str) -> io::Result<String> {
    let link = rustix::fs::readlinkat(directory, name, Vec::new())?;
    Ok(link.to_string_lossy().into_owned())
}

/// Whether an error means that the process has ended. Any other missing file looks the same.
pub(crate) fn is_process_gone(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH)
}

/// Lists the entries of a directory that are numbers.
pub(crate) fn list_numbers(dir: &str) -> io::Result<Vec<u32>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        found.extend(name.to_str().and_then(|n| n.parse::<u32>().ok()));
    }
    Ok(found)
}

/// Lists the threads of a process besides its main thread. A process that has ended has none.
pub(crate) fn list_other_threads(pid: u32) -> io::Result<Vec<u32>> {
    match list_numbers(&format!("/proc/{pid}/task")) {
        Ok(tids) => Ok(tids.into_iter().filter(|tid| *tid != pid).collect()),
        Err(e) if is_process_gone(&e) => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// Reads the mount table of a process.
pub(crate) fn read_mount_table(pid: u32) -> io::Result<Vec<u8>> {
    read_file(format!("/proc/{pid}/mountinfo"))
}
