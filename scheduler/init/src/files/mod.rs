//! `init files [FLAG]... OPERATION PATH ...`: carries out one file request of the host.
//!
//! It runs as an ordinary job, so it can do what its user can do and no more, and the inspector
//! sees its writes. Results go to stdout, as bytes or as the JSON of `tidepool_proto::api::files`.
//! After a failure, stderr has the reason and the exit code is the error number, or `EINVAL` if the
//! error has none.

mod flags;
mod listing;
mod metadata;
mod watch;

use flags::Flags;
use listing::Lister;
use metadata::replace_metadata;
use std::error::Error;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use watch::Watcher;

/// The size of the pipes and buffers that contents pass through.
const BUFFER_BYTES: usize = 512 * 1024;

pub(crate) fn run(arguments: &[String]) -> ExitCode {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let flag_count = arguments.iter().take_while(|a| a.starts_with("--")).count();
    let (flags, arguments) = arguments.split_at(flag_count);
    let [operation, path, options @ ..] = arguments else {
        eprintln!("usage: init files [FLAG]... OPERATION PATH [OPTION]...");
        return ExitCode::from(libc::EINVAL as u8);
    };
    let done = Flags::parse(flags)
        .and_then(|flags| carry_out(operation, &flags.resolve_path(path)?, options, &flags));
    let Err(e) = done else {
        return ExitCode::SUCCESS;
    };
    let e = find_cause(&e);
    // One write, unlike `eprintln!`, so that the host gets the message in one piece.
    let _ = io::stderr().write_all(format!("cannot {operation} {path}: {e}\n").as_bytes());
    ExitCode::from(e.raw_os_error().unwrap_or(libc::EINVAL) as u8)
}

/// Returns the innermost error of the system, which `tar` wraps in errors of its own.
fn find_cause(e: &io::Error) -> &io::Error {
    let chain = std::iter::successors(e.source(), |&e| e.source());
    chain.filter_map(|e| e.downcast_ref()).last().unwrap_or(e)
}

fn carry_out(operation: &str, path: &Path, options: &[&str], flags: &Flags) -> io::Result<()> {
    let parse = |number: &str| number.parse::<u32>().map_err(io::Error::other);
    let print_info = |path| print_json(&Lister::new().describe(path)?);
    match (operation, options) {
        ("stat", []) => print_info(path),
        ("list", [depth]) => print_json(&Lister::new().list(path, parse(depth)?)?),
        ("watch", _) => Watcher::new(path, options.contains(&"recursive"))?
            .with_entries(options.contains(&"entries"))
            .report(options.contains(&"on-request")),
        ("read", []) => read_file(path, flags.offset),
        ("pack", []) => pack_dir(path),
        ("write", []) => write_file(path, None, flags).and_then(|()| print_info(path)),
        // `mode` is decimal: 420 is 0o644.
        ("write", [mode]) => {
            write_file(path, Some(parse(mode)?), flags).and_then(|()| print_info(path))
        }
        ("unpack", []) => unpack_dir(path).and_then(|()| print_info(path)),
        ("mkdir", []) => {
            create_parents(path, flags)?;
            create_dir(path, flags)?;
            print_info(path)
        }
        ("move", [to]) => {
            let to = flags.resolve_path(to)?;
            move_path(path, &to, flags)?;
            print_info(&to)
        }
        ("remove", []) => remove_path(path).and_then(|()| print_json(&())),
        _ => Err(io::Error::other("there is no such operation")),
    }
}

fn print_json(value: &impl serde::Serialize) -> io::Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(value)?)
}

/// Enlarges the pipe of stdin or stdout, and returns it as an unbuffered file.
fn widen_stream(stream: impl AsFd) -> io::Result<File> {
    // If the pipe cannot be enlarged, the copy is only slower.
    let _ = rustix::pipe::fcntl_setpipe_size(&stream, BUFFER_BYTES);
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// Opens a file. Refuses pipes and devices, which may never end.
fn open_regular(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path)?;
    match file.metadata()? {
        found if found.is_file() => Ok(file),
        found if found.is_dir() => Err(io::Error::from_raw_os_error(libc::EISDIR)),
        _ => Err(io::Error::other("it is not a regular file")),
    }
}

fn create_dir(path: &Path, flags: &Flags) -> io::Result<()> {
    fs::create_dir(path)?;
    let owner = flags.owner.as_ref();
    owner.map_or(Ok(()), |to| lchown(path, Some(to.uid), Some(to.gid)))
}

fn create_parents(path: &Path, flags: &Flags) -> io::Result<()> {
    let is_missing =
        |dir: &&Path| fs::metadata(dir).is_err_and(|e| e.kind() == ErrorKind::NotFound);
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(is_missing).collect();
    for dir in missing.into_iter().rev() {
        match create_dir(dir, flags) {
            // If a file is in the way, the next step fails with a better reason.
            Err(e) if e.kind() != ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

fn read_file(path: &Path, offset: u64) -> io::Result<()> {
    let mut file = open_regular(path, File::options().read(true))?;
    if offset > 0 {
        file.seek(SeekFrom::Start(offset))?;
    }
    io::copy(&mut file, &mut widen_stream(io::stdout())?).map(drop)
}

/// Writes in place, as `cp` does: the file keeps its links, and without `--for` its owner.
fn write_file(path: &Path, mode: Option<u32>, flags: &Flags) -> io::Result<()> {
    create_parents(path, flags)?;
    let mut options = File::options();
    options.write(true).create(true).mode(mode.unwrap_or(0o644));
    let mut file = open_regular(path, &mut options)?;
    if let Some(owner) = &flags.owner {
        fchown(&file, Some(owner.uid), Some(owner.gid))?;
    }
    if let Some(mode) = mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    io::copy(&mut widen_stream(io::stdin())?, &mut file)?;
    let metadata = flags.metadata.as_ref();
    metadata.map_or(Ok(()), |new| replace_metadata(&file, path, new))
}

/// Writes a tar of a directory, without pipes, sockets and devices.
fn pack_dir(path: &Path) -> io::Result<()> {
    // Fails before the first byte if this is no directory.
    fs::read_dir(path)?;
    let output = BufWriter::with_capacity(BUFFER_BYTES, widen_stream(io::stdout())?);
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(path.join(&dir))? {
            let entry = entry?;
            let (name, kind) = (dir.join(entry.file_name()), entry.file_type()?);
            if kind.is_file() {
                pack_file(&mut archive, &entry.path(), &name)?;
            } else if kind.is_dir() || kind.is_symlink() {
                archive.append_path_with_name(entry.path(), &name)?;
            }
            dirs.extend(kind.is_dir().then_some(name));
        }
    }
    archive.into_inner()?.flush()
}

/// Adds a file with the length that it has now. `tar` would copy a growing file to its new end, and
/// so break the archive.
fn pack_file(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let mut file = open_regular(path, File::options().read(true))?;
    let found = file.metadata()?;
    let has_holes = found.blocks() * 512 < found.len();
    if has_holes {
        // `tar` leaves the holes out, and then copies fixed ranges.
        return archive.append_file(name, &mut file);
    }
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&found);
    let mut content = file.take(found.len());
    archive.append_data(&mut header, name, &mut content)?;
    if content.limit() > 0 {
        let text = format!("{} shrank while it was read", name.display());
        return Err(io::Error::other(text));
    }
    Ok(())
}

fn unpack_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, widen_stream(io::stdin())?);
    tar::Archive::new(&mut input).unpack(path)?;
    // Padding may follow the end of the archive.
    io::copy(&mut input, &mut io::sink()).map(drop)
}

fn move_path(from: &Path, to: &Path, flags: &Flags) -> io::Result<()> {
    // Fails before any directory is created if the source is missing.
    fs::symlink_metadata(from)?;
    create_parents(to, flags)?;
    match fs::rename(from, to) {
        // An overlay renames no directory of its image. The sandbox's `mv` copies it.
        Err(e) if e.kind() == ErrorKind::CrossesDevices => {
            let moved = std::process::Command::new("mv")
                .arg("-T")
                .args([from, to])
                .status();
            moved
                .is_ok_and(|status| status.success())
                .then_some(())
                .ok_or(e)
        }
        renamed => renamed,
    }
}

fn remove_path(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends to a file whenever the archive is written to.
    struct Grower(File, Vec<u8>);

    impl Write for Grower {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.1.len() < 4096 {
                self.0.write_all(&[b'x'; 600])?;
            }
            self.1.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn file_that_grows_while_it_is_packed_leaves_the_archive_whole() {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        log.write_all(b"first").unwrap();
        let writer = log.as_file().try_clone().unwrap();
        let mut archive = tar::Builder::new(Grower(writer, Vec::new()));
        for name in ["a", "b"] {
            pack_file(&mut archive, log.path(), Path::new(name)).unwrap();
        }
        let packed = archive.into_inner().unwrap().1;
        let mut archive = tar::Archive::new(&packed[..]);
        let entries = archive.entries().unwrap();
        let names: Vec<_> = entries.map(|e| e.unwrap().path_bytes().to_vec()).collect();
        assert_eq!(names, [b"a", b"b"]);
    }

    #[test]
    fn failed_unpacking_has_the_error_number_of_its_cause() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("taken/inside")).unwrap();
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, "taken", io::empty())
            .unwrap();
        let packed = archive.into_inner().unwrap();
        let e = tar::Archive::new(&packed[..])
            .unpack(dir.path())
            .unwrap_err();
        assert_eq!(find_cause(&e).raw_os_error(), Some(libc::EISDIR), "{e:?}");
    }
}
