//! A server of SFTP, version 3, with the extensions of OpenSSH that its clients use.
//!
//! An empty packet precedes each reply that confirms a change. `tidepool ssh` takes it out, and
//! holds the reply until a checkpoint has the change: see `docs/design/99-ssh-and-mcp.md`.

use super::file_calls::{
    copy_range, expand_path, measure_space, resolve_path, set_on_file, set_on_link, set_on_path,
};
use super::packet::{Fields, Reply, format_date, format_mode};
use crate::users::read_names;
use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata, ReadDir};
use std::io::{self, BufRead, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::Path;

const MAX_PACKET: u32 = 256 * 1024;
const MAX_DATA: u32 = MAX_PACKET - 1024;
const MAX_HANDLES: usize = 1000;
const ENTRIES_PER_REPLY: usize = 100;

const INIT: u8 = 1;
const VERSION: u8 = 2;
const OPEN: u8 = 3;
const CLOSE: u8 = 4;
const READ: u8 = 5;
const WRITE: u8 = 6;
const LSTAT: u8 = 7;
const FSTAT: u8 = 8;
const SETSTAT: u8 = 9;
const FSETSTAT: u8 = 10;
const OPENDIR: u8 = 11;
const READDIR: u8 = 12;
const REMOVE: u8 = 13;
const MKDIR: u8 = 14;
const RMDIR: u8 = 15;
const REALPATH: u8 = 16;
const STAT: u8 = 17;
const RENAME: u8 = 18;
const READLINK: u8 = 19;
const SYMLINK: u8 = 20;
const STATUS: u8 = 101;
const HANDLE: u8 = 102;
const DATA: u8 = 103;
const NAME: u8 = 104;
const ATTRS: u8 = 105;
const EXTENDED: u8 = 200;
const EXTENDED_REPLY: u8 = 201;

const EXTENSIONS: [(&str, &str); 8] = [
    ("posix-rename@openssh.com", "1"),
    ("hardlink@openssh.com", "1"),
    ("fsync@openssh.com", "1"),
    ("statvfs@openssh.com", "2"),
    ("limits@openssh.com", "1"),
    ("expand-path@openssh.com", "1"),
    ("lsetstat@openssh.com", "1"),
    ("copy-data", "1"),
];

/// Answers requests until the input ends.
pub(super) fn serve(mut input: impl BufRead, mut output: impl Write) -> io::Result<()> {
    let mut session = Session {
        users: read_names("/etc/passwd"),
        groups: read_names("/etc/group"),
        ..Session::default()
    };
    while !input.fill_buf()?.is_empty() {
        let request = read_packet(&mut input)?;
        let mut fields = Fields(&request);
        let (kind, id) = (fields.read_u8()?, fields.read_u32()?);
        let Reply(reply) = match session.carry_out(kind, id, &mut fields) {
            Ok(Outcome::Result(reply)) => reply,
            Ok(Outcome::Done) => build_status(id, Status::Ok, "Success"),
            Ok(Outcome::Changed) => {
                output.write_all(&[0; 4])?;
                build_status(id, Status::Ok, "Success")
            }
            Ok(Outcome::End) => build_status(id, Status::End, "End of file"),
            Err(e) => describe_failure(id, &e),
        };
        output.write_all(&(reply.len() as u32).to_be_bytes())?;
        output.write_all(&reply)?;
        output.flush()?;
    }
    Ok(())
}

fn read_packet(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > MAX_PACKET {
        let text = format!("a request has {length} bytes, and the limit is {MAX_PACKET}");
        return Err(io::Error::other(text));
    }
    let mut packet = vec![0; length as usize];
    input.read_exact(&mut packet)?;
    Ok(packet)
}

enum Outcome {
    Result(Reply),
    /// The request has succeeded, and needs no checkpoint. That of a write follows at the close.
    Done,
    /// The request has succeeded, and the client will rely on its change.
    Changed,
    /// The file or directory has no more to read.
    End,
}

enum Status {
    Ok = 0,
    End = 1,
    NoSuchFile = 2,
    PermissionDenied = 3,
    Failure = 4,
    BadMessage = 5,
    Unsupported = 8,
}

fn build_status(id: u32, status: Status, text: &str) -> Reply {
    let reply = Reply::new(STATUS, id).add_u32(status as u32);
    reply.add_bytes(text.as_bytes()).add_bytes(b"en")
}

fn describe_failure(id: u32, e: &io::Error) -> Reply {
    let status = match e.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Status::NoSuchFile,
        ErrorKind::PermissionDenied => Status::PermissionDenied,
        ErrorKind::InvalidData => Status::BadMessage,
        ErrorKind::Unsupported => Status::Unsupported,
        _ => Status::Failure,
    };
    build_status(id, status, &e.to_string())
}

enum Handle {
    File { file: File, may_be_changed: bool },
    Dir(ReadDir),
}

#[derive(Default)]
struct Session {
    /// By their names, which are counted up.
    handles: HashMap<Vec<u8>, Handle>,
    opened: u64,
    users: HashMap<u32, String>,
    groups: HashMap<u32, String>,
}

impl Session {
    fn carry_out(&mut self, kind: u8, id: u32, fields: &mut Fields<'_>) -> io::Result<Outcome> {
        let describe = |found: Metadata| Reply::new(ATTRS, id).add_attributes(&found);
        let reply = match kind {
            INIT => build_version(),
            OPEN => self.keep_handle(id, || open_file(fields))?,
            OPENDIR => {
                self.keep_handle(id, || fs::read_dir(fields.read_path()?).map(Handle::Dir))?
            }
            STAT => describe(fs::metadata(fields.read_path()?)?),
            LSTAT => describe(fs::symlink_metadata(fields.read_path()?)?),
            FSTAT => describe(self.find_file(fields)?.0.metadata()?),
            REALPATH => build_name(id, &resolve_path(fields.read_path()?)?),
            READLINK => build_name(id, &fs::read_link(fields.read_path()?)?),
            READ => return read_data(self.find_file(fields)?.0, id, fields),
            READDIR => return self.read_entries(id, fields),
            WRITE | FSETSTAT => return self.change_file(kind, fields).map(|()| Outcome::Done),
            CLOSE => return self.close_handle(fields),
            EXTENDED => return self.run_extension(id, fields),
            _ => return change_path(kind, fields).map(|()| Outcome::Changed),
        };
        Ok(Outcome::Result(reply))
    }

    fn keep_handle(
        &mut self,
        id: u32,
        open: impl FnOnce() -> io::Result<Handle>,
    ) -> io::Result<Reply> {
        if self.handles.len() >= MAX_HANDLES {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        self.opened += 1;
        let name = self.opened.to_be_bytes();
        self.handles.insert(name.to_vec(), open()?);
        Ok(Reply::new(HANDLE, id).add_bytes(&name))
    }

    fn close_handle(&mut self, fields: &mut Fields<'_>) -> io::Result<Outcome> {
        match self.handles.remove(fields.read_bytes()?) {
            Some(Handle::File {
                may_be_changed: true,
                ..
            }) => Ok(Outcome::Changed),
            Some(_) => Ok(Outcome::Done),
            None => Err(refuse_handle()),
        }
    }

    /// Returns an open file, and its mark `may_be_changed`.
    fn find_file(&mut self, fields: &mut Fields<'_>) -> io::Result<(&File, &mut bool)> {
        match self.handles.get_mut(fields.read_bytes()?) {
            Some(Handle::File {
                file,
                may_be_changed,
            }) => Ok((&*file, may_be_changed)),
            _ => Err(refuse_handle()),
        }
    }

    fn change_file(&mut self, kind: u8, fields: &mut Fields<'_>) -> io::Result<()> {
        let (file, may_be_changed) = self.find_file(fields)?;
        *may_be_changed = true;
        if kind == FSETSTAT {
            return set_on_file(file, &fields.read_attributes()?);
        }
        let offset = fields.read_u64()?;
        file.write_all_at(fields.read_bytes()?, offset)
    }

    fn copy_data(&mut self, fields: &mut Fields<'_>) -> io::Result<()> {
        let from = self.find_file(fields)?.0.try_clone()?;
        let source = from.metadata()?;
        let start = fields.read_u64()?;
        let end = match fields.read_u64()? {
            0 => source.len(),
            length => start.saturating_add(length),
        };
        let (to, may_be_changed) = self.find_file(fields)?;
        let target = to.metadata()?;
        if (source.dev(), source.ino()) == (target.dev(), target.ino()) {
            return Err(io::Error::other(
                "the source and the target are the same file",
            ));
        }
        *may_be_changed = true;
        copy_range(&from, start..end, to, fields.read_u64()?)
    }

    fn read_entries(&mut self, id: u32, fields: &mut Fields<'_>) -> io::Result<Outcome> {
        let Some(Handle::Dir(dir)) = self.handles.get_mut(fields.read_bytes()?) else {
            return Err(refuse_handle());
        };
        let mut entries = Vec::new();
        for entry in dir {
            let entry = entry?;
            match entry.metadata() {
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                found => entries.push((entry.file_name(), found?)),
            }
            if entries.len() == ENTRIES_PER_REPLY {
                break;
            }
        }
        if entries.is_empty() {
            return Ok(Outcome::End);
        }
        let mut reply = Reply::new(NAME, id).add_u32(entries.len() as u32);
        for (name, found) in entries {
            let line = [self.begin_line(&found).as_bytes(), name.as_bytes()].concat();
            reply = reply.add_bytes(name.as_bytes()).add_bytes(&line);
            reply = reply.add_attributes(&found);
        }
        Ok(Outcome::Result(reply))
    }

    /// Formats a line of `ls -l` up to the file's name.
    fn begin_line(&self, found: &Metadata) -> String {
        let name = |names: &HashMap<u32, String>, id: u32| {
            names.get(&id).cloned().unwrap_or_else(|| id.to_string())
        };
        format!(
            "{} {:4} {:8} {:8} {:8} {} ",
            format_mode(found.mode()),
            found.nlink(),
            name(&self.users, found.uid()),
            name(&self.groups, found.gid()),
            found.len(),
            format_date(found.mtime()),
        )
    }

    fn run_extension(&mut self, id: u32, fields: &mut Fields<'_>) -> io::Result<Outcome> {
        let list = |numbers: &[u64]| {
            let start = Reply::new(EXTENDED_REPLY, id);
            Outcome::Result(numbers.iter().copied().fold(start, Reply::add_u64))
        };
        match fields.read_bytes()? {
            b"posix-rename@openssh.com" => fs::rename(fields.read_path()?, fields.read_path()?)?,
            b"hardlink@openssh.com" => fs::hard_link(fields.read_path()?, fields.read_path()?)?,
            // The checkpoint makes the file durable, not the sandbox's disk.
            b"fsync@openssh.com" => *self.find_file(fields)?.1 = true,
            b"statvfs@openssh.com" => return Ok(list(&measure_space(fields.read_path()?)?)),
            b"lsetstat@openssh.com" => {
                set_on_link(fields.read_path()?, &fields.read_attributes()?)?
            }
            b"copy-data" => return self.copy_data(fields).map(|()| Outcome::Done),
            b"expand-path@openssh.com" => {
                let path = expand_path(fields.read_path()?)?;
                return Ok(Outcome::Result(build_name(id, &path)));
            }
            b"limits@openssh.com" => {
                let limits = [MAX_PACKET, MAX_DATA, MAX_DATA, MAX_HANDLES as u32];
                return Ok(list(&limits.map(u64::from)));
            }
            _ => return Err(ErrorKind::Unsupported.into()),
        }
        Ok(Outcome::Changed)
    }
}

fn refuse_handle() -> io::Error {
    io::Error::from_raw_os_error(libc::EBADF)
}

fn build_version() -> Reply {
    let texts = EXTENSIONS.into_iter().flat_map(<[&str; 2]>::from);
    texts.fold(Reply::new(VERSION, 3), |reply, text| {
        reply.add_bytes(text.as_bytes())
    })
}

/// Builds a list of one name without attributes.
fn build_name(id: u32, path: &Path) -> Reply {
    let name = path.as_os_str().as_bytes();
    let reply = Reply::new(NAME, id).add_u32(1);
    reply.add_bytes(name).add_bytes(name).add_u32(0)
}

fn open_file(fields: &mut Fields<'_>) -> io::Result<Handle> {
    let (path, wishes) = (fields.read_path()?, fields.read_u32()?);
    let [read, write, append, create, truncate, exclusive] =
        std::array::from_fn(|bit| wishes & (1 << bit) != 0);
    // Without `O_NONBLOCK`, a named pipe would hold up the whole session.
    let mut flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    for (is_wished, flag) in [
        (append, libc::O_APPEND),
        (create, libc::O_CREAT),
        (truncate, libc::O_TRUNC),
        (exclusive, libc::O_EXCL),
    ] {
        flags |= if is_wished { flag } else { 0 };
    }
    let file = File::options()
        .read(read || !write)
        .write(write)
        .custom_flags(flags)
        .mode(fields.read_attributes()?.mode.unwrap_or(0o666))
        .open(path)?;
    Ok(Handle::File {
        file,
        may_be_changed: create || truncate,
    })
}

fn read_data(file: &File, id: u32, fields: &mut Fields<'_>) -> io::Result<Outcome> {
    let (offset, length) = (fields.read_u64()?, fields.read_u32()?);
    let mut data = vec![0; length.min(MAX_DATA) as usize];
    Ok(match file.read_at(&mut data, offset)? {
        0 if length > 0 => Outcome::End,
        count => Outcome::Result(Reply::new(DATA, id).add_bytes(&data[..count])),
    })
}

fn change_path(kind: u8, fields: &mut Fields<'_>) -> io::Result<()> {
    match kind {
        SETSTAT => set_on_path(fields.read_path()?, &fields.read_attributes()?),
        REMOVE => fs::remove_file(fields.read_path()?),
        RMDIR => fs::remove_dir(fields.read_path()?),
        MKDIR => {
            let (path, wished) = (fields.read_path()?, fields.read_attributes()?);
            let mode = wished.mode.unwrap_or(0o777);
            DirBuilder::new().mode(mode).create(path)
        }
        RENAME => {
            let (from, to) = (fields.read_path()?, fields.read_path()?);
            if fs::symlink_metadata(to).is_ok() {
                return Err(io::Error::from_raw_os_error(libc::EEXIST));
            }
            fs::rename(from, to)
        }
        // The draft has the link first. Clients follow OpenSSH, which has the target first.
        SYMLINK => symlink(fields.read_path()?, fields.read_path()?),
        _ => Err(ErrorKind::Unsupported.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kind of each reply, with its status if it has one. An empty packet is kind 0.
    fn ask(requests: Vec<Reply>) -> Vec<(u8, u8)> {
        let add_packet = |all: Reply, Reply(packet): Reply| all.add_bytes(&packet);
        let Reply(input) = requests.into_iter().fold(Reply(Vec::new()), add_packet);
        let mut output = Vec::new();
        serve(&input[..], &mut output).unwrap();
        let mut packets = Fields(&output);
        let describe = |packet: &[u8]| match packet {
            [STATUS, _, _, _, _, _, _, _, status, ..] => (STATUS, *status),
            other => (other.first().copied().unwrap_or(0), 0),
        };
        std::iter::from_fn(|| packets.read_bytes().ok().map(describe)).collect()
    }

    #[test]
    fn only_replies_that_confirm_a_change_ask_for_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
        let about_path = |kind| Reply::new(kind, 1).add_bytes(path.as_os_str().as_bytes());
        let about_handle = |kind, n: u64| Reply::new(kind, 1).add_bytes(&n.to_be_bytes());
        let replies = ask(vec![
            about_path(REMOVE),
            about_path(OPEN).add_u32(2 | 8).add_u32(0),
            about_handle(WRITE, 1).add_u64(2).add_bytes(b"ab"),
            about_handle(CLOSE, 1),
            about_path(OPEN).add_u32(1).add_u32(0),
            about_handle(READ, 2).add_u64(4).add_u32(9),
            about_handle(CLOSE, 2),
            about_handle(CLOSE, 2),
            Reply::new(STAT, 1),
            Reply::new(77, 1),
        ]);
        let (handle, mark, status) = ((HANDLE, 0), (0, 0), |code: u8| (STATUS, code));
        let writing = [status(2), handle, status(0), mark, status(0)];
        let reading = [handle, status(1), status(0)];
        let faults = [status(4), status(5), status(8)];
        assert_eq!(replies, [&writing[..], &reading, &faults].concat());
        assert_eq!(fs::read(&path).unwrap(), b"\0\0ab");
    }

    #[test]
    fn overlong_or_cut_request_ends_the_session() {
        for input in [&[0xff, 0, 0, 0, 1][..], &[0, 0, 0, 9, 1], &[0, 0]] {
            assert!(serve(input, io::sink()).is_err(), "{input:?}");
        }
    }
}
