//! `tidepool cp` and `tidepool ls`: the files of running sandboxes.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt};
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::files::{FileInfo, FileKind, FileQuery};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio_util::io::ReaderStream;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Column, Ui, flexible, left, right, table};

const BUFFER_BYTES: usize = 1 << 20;
/// The local path that stands for stdin or stdout.
const STREAM: &str = "-";

#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// File or directory to copy: SANDBOX:PATH, a local path, or - for stdin
    from: String,
    /// Path of the copy, an existing directory to copy into, or - for stdout
    to: String,
    /// User whose permissions apply in the sandbox, and who owns new files
    #[arg(short, long)]
    user: Option<String>,
    /// Service of a group [default: the group's default service]
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Directory or file [default path: the sandbox's working directory]
    #[arg(value_name = "SANDBOX[:PATH]")]
    place: String,
    /// Number of directory levels to list
    #[arg(short, long, default_value_t = 1)]
    depth: u32,
    /// User whose permissions apply
    #[arg(short, long)]
    user: Option<String>,
    /// Service of a group [default: the group's default service]
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

/// A path in a sandbox, with the options of requests for it.
struct RemotePath {
    sandbox: String,
    query: FileQuery,
}

impl RemotePath {
    /// Returns `None` for a local path: one without a colon, or with a slash before the colon.
    fn parse(text: &str, user: &Option<String>, service: &Option<String>) -> Option<Self> {
        let (sandbox, path) = text
            .split_once(':')
            .filter(|(name, _)| !name.contains('/'))?;
        let query = FileQuery {
            path: if path.is_empty() { "." } else { path }.to_owned(),
            user: user.clone(),
            service: service.clone(),
            ..FileQuery::default()
        };
        Some(Self {
            sandbox: sandbox.to_owned(),
            query,
        })
    }

    async fn read_info(&self, client: &Client) -> Result<FileInfo, Failure> {
        client
            .ask(&calls::describe_path(&self.sandbox, &self.query))
            .await
    }
}

pub(crate) async fn list(args: ListArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let parse = |text: &str| RemotePath::parse(text, &args.user, &args.service);
    let remote = parse(&args.place).or_else(|| parse(&format!("{}:", args.place)));
    let mut remote = remote.ok_or_else(|| Failure::usage("name a path as SANDBOX:PATH"))?;
    remote.query.depth = Some(args.depth);
    let files = match remote.read_info(client).await? {
        dir if dir.kind == FileKind::Directory => {
            client
                .ask(&calls::list_dir(&remote.sandbox, &remote.query))
                .await?
        }
        file => vec![file],
    };
    ui.print_result(&files, || file_table(&files))
}

/// The columns of a list of files, in a sandbox or in a volume.
pub(super) const FILE_COLUMNS: [Column; 5] = [
    left("MODE"),
    left("OWNER"),
    right("SIZE"),
    left("MODIFIED"),
    flexible("PATH"),
];

fn file_table(files: &[FileInfo]) -> String {
    let row = |file: &FileInfo| {
        let link = file.link.as_ref().map(|to| format!(" -> {to}"));
        vec![
            file.format_mode(),
            human::escape(&file.owner),
            human::size(file.bytes),
            human::time(file.modified_ms.max(0) as u64),
            human::escape(&format!("{}{}", file.path, link.unwrap_or_default())),
        ]
    };
    table(&FILE_COLUMNS, files.iter().map(row).collect())
}

pub(crate) async fn copy(args: CopyArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let parse = |text: &String| RemotePath::parse(text, &args.user, &args.service);
    let copied = match [&args.from, &args.to].map(parse) {
        [None, Some(to)] => upload(&args.from, to, client).await?,
        [Some(from), None] => download(from, &args.to, client).await?,
        _ => {
            return Err(Failure::usage(
                "exactly one of the two paths must have the form SANDBOX:PATH",
            ));
        }
    };
    if args.to == STREAM {
        return Ok(());
    }
    ui.print_result(&copied, || {
        human::escape(&format!("copied {} to {}", args.from, args.to))
    })
}

/// Returns the path of a copy: inside `to` if that is a directory. `DIR/.` copies only the entries.
fn choose_target(from: &str, to: &str, is_dir: bool) -> PathBuf {
    let has_name = from != STREAM && from != "~" && !from.ends_with("/.");
    match Path::new(from).file_name() {
        Some(name) if has_name && (is_dir || to.ends_with('/')) => Path::new(to).join(name),
        _ => to.into(),
    }
}

async fn upload(from: &str, mut to: RemotePath, client: &Client) -> Result<FileInfo, Failure> {
    let failed = |e: io::Error| Failure::failed(format!("cannot read {from}: {e}"));
    let is_dir = match to.read_info(client).await {
        Err(e) if e.kind() == Some(ErrorKind::NotFound) => false,
        info => info?.kind == FileKind::Directory,
    };
    if from == STREAM && is_dir {
        let text = format!("{} is a directory, and - is one file", to.query.path);
        return Err(Failure::usage(human::escape(&text)).hint(
            "name the file; to unpack an archive, use `tidepool exec -i SANDBOX -- tar x -C DIR`",
        ));
    }
    to.query.path = choose_target(from, &to.query.path, is_dir)
        .display()
        .to_string();
    if from != STREAM {
        // Opening a named pipe only to check it would end its writer.
        rustix::fs::access(from, rustix::fs::Access::READ_OK).map_err(|e| failed(e.into()))?;
        let found = std::fs::metadata(from).map_err(failed)?;
        to.query.archive = found.is_dir();
        to.query.mode = Some(found.permissions().mode() & 0o777);
    }
    let (reader, writer) = open_pipe().map_err(failed)?;
    let (source, is_archive) = (PathBuf::from(from), to.query.archive);
    let packing = tasks::spawn_blocking(move || read_local(&source, is_archive, writer.into()));
    let reader = pipe::Receiver::from_owned_fd(reader).map_err(failed)?;
    // A read error aborts the request, so that half a file does not pass for a whole one.
    let end = futures::stream::once(async { packing.await? }).map_ok(|()| Default::default());
    let content = ReaderStream::with_capacity(reader, BUFFER_BYTES).chain(end);
    let call = calls::write_file(&to.sandbox, &to.query, Bytes::new());
    Ok(client.host.upload(&call, content).await?)
}

fn read_local(path: &Path, is_archive: bool, mut output: File) -> io::Result<()> {
    if path == Path::new(STREAM) {
        return io::copy(&mut io::stdin(), &mut output).map(drop);
    }
    if !is_archive {
        return io::copy(&mut File::open(path)?, &mut output).map(drop);
    }
    let mut archive = tar::Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output));
    archive.follow_symlinks(false);
    archive.append_dir_all("", path.join(""))?;
    archive.into_inner()?.flush()
}

async fn download(mut from: RemotePath, to: &str, client: &Client) -> Result<FileInfo, Failure> {
    let failed = |e: io::Error| Failure::failed(human::escape(&format!("cannot write {to}: {e}")));
    let info = from.read_info(client).await?;
    from.query.archive = info.kind == FileKind::Directory;
    // The name comes from the command line, not from `info`: a hostile sandbox could name any path.
    let target = choose_target(&from.query.path, to, Path::new(to).is_dir());
    if target.is_symlink() {
        // An earlier `cp` may have brought this link from the sandbox; it could point anywhere.
        let text = format!("{} is a symbolic link", target.display());
        return Err(Failure::usage(text).hint("remove it, or name its target"));
    }
    let call = calls::read_file(&from.sandbox, &from.query);
    let mut content = client.ask(&call).await?;
    let (reader, writer) = open_pipe().map_err(failed)?;
    let source = info.clone();
    let unpacking =
        tasks::spawn_blocking(move || write_local(&target, &source, File::from(reader)));
    let mut writer = pipe::Sender::from_owned_fd(writer).map_err(failed)?;
    let broken = |e| Failure::unavailable(format!("the copy broke off, {to} is incomplete: {e}"));
    while let Some(piece) = content.try_next().await.map_err(broken)? {
        if writer.write_all(&piece).await.is_err() {
            // The unpacking thread has stopped reading. Its result below tells why.
            break;
        }
    }
    drop(writer);
    unpacking
        .await
        .unwrap_or_else(|e| Err(e.into()))
        .map_err(failed)?;
    Ok(info)
}

fn write_local(path: &Path, source: &FileInfo, mut input: impl Read) -> io::Result<()> {
    if path == Path::new(STREAM) {
        io::copy(&mut input, &mut io::stdout())?;
        return io::stdout().flush();
    }
    if source.kind == FileKind::Directory {
        // This writes nothing outside `path`, and makes no devices and no setuid files.
        let mut archive = tar::Archive::new(input);
        archive.set_mask(0o022);
        return archive.unpack(path);
    }
    // For a symbolic link, `source.mode` is that of the link, not of the file that was read.
    let mode = if source.link.is_some() {
        0o666
    } else {
        source.mode & 0o777
    };
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    io::copy(&mut input, &mut file).map(drop)
}

/// Opens a pipe between the connection and the thread that works on local files.
fn open_pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = rustix::pipe::pipe()?;
    // If the pipe cannot be enlarged, the copy is only slower.
    #[cfg(target_os = "linux")]
    let _ = rustix::pipe::fcntl_setpipe_size(&writer, BUFFER_BYTES);
    Ok((reader, writer))
}
