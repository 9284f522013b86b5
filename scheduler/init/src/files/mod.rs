//! `init files [FLAG]... OPERATION PATH ...`: carries out one file request of the host.
//!
//! It runs as an ordinary job, so it can do what its user can do and no more, and the inspector
//! sees its writes. Results go to stdout, as bytes or as the JSON of `tidepool_proto::api::files`.
//! After a failure, stderr has the reason and the exit code is the error number, or `EINVAL` if the
//! error has none.

mod errors;
mod flags;
mod listing;
mod metadata;
mod opening;
mod pack;
mod unpack;
mod watch;

use errors::find_cause;
use flags::Flags;
use listing::Lister;
use metadata::replace_metadata;
use opening::open_regular;
use pack::pack_tree;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, BufWriter, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::Path;
use std::process::ExitCode;
use unpack::unpack_tree;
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
    // One write, unlike `eprintln!`, so that the host gets the message in one piece.
    let _ = io::stderr().write_all(format!("cannot {operation} {path}: {e}\n").as_bytes());
    ExitCode::from(find_cause(&e).raw_os_error().unwrap_or(libc::EINVAL) as u8)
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

/// Writes a tar of a directory to stdout.
fn pack_dir(path: &Path) -> io::Result<()> {
    let output = BufWriter::with_capacity(BUFFER_BYTES, widen_stream(io::stdout())?);
    pack_tree(path, output)
}

fn unpack_dir(path: &Path) -> io::Result<()> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, widen_stream(io::stdin())?);
    unpack_tree(path, &mut input)?;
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
