//! `tidepool image build` and `image prune`. The daemon builds; this sends the files and shows the
//! steps.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use tidepool_basics::{tasks, text_file};
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{BuildEvent, BuildImage, ImageInfo, PruneBuilds};
use tidepool_startup::seconds::parse_time;
use tokio::net::unix::pipe;
use tokio_util::io::ReaderStream;

use super::build_inputs::{SecretArg, find_logins, parse_build_arg, parse_secret, read_build_arg};
use crate::args::parse_not_empty;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::progress::ProgressLine;
use crate::ui::Ui;

const BUFFER_BYTES: usize = 256 << 10;

pub(crate) const BUILD_AFTER: &str = "\
Examples:
  tidepool image build app . --network
  tidepool image build app:test . -f ci/Dockerfile --target test --build-arg VERSION=2
  tidepool image build app . --network --secret id=npmrc,src=.npmrc";

pub(crate) const PRUNE_AFTER: &str = "\
Examples:
  tidepool image prune --older-than 7d --dry-run
  tidepool image prune --older-than 7d";

#[derive(Debug, Args)]
pub(crate) struct BuildArgs {
    /// Name of the new image; an existing image with this name is replaced
    #[arg(value_parser = parse_not_empty)]
    name: String,
    /// Directory that COPY and ADD read
    context: PathBuf,
    /// The Dockerfile, or - for stdin [default: CONTEXT/Dockerfile]
    #[arg(short, long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// Set an ARG of the Dockerfile; KEY alone takes the value from the environment
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_build_arg)]
    build_arg: Vec<String>,
    /// Provide a file or a variable to RUN --mount=type=secret: id=ID,src=FILE or
    /// id=ID,env=VARIABLE
    #[arg(long, value_name = "SECRET", value_parser = parse_secret)]
    secret: Vec<SecretArg>,
    /// Stage to build [default: the last stage]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Run every step again, without the build cache
    #[arg(long)]
    no_cache: bool,
    /// Pull base images even if the cluster already has them
    #[arg(long)]
    pull: bool,
    /// Allow commands to connect to public addresses [default: no network]
    #[arg(long)]
    pub(super) network: bool,
    /// Allow connections to the private networks of the host too
    #[arg(long, requires = "network")]
    private_networks: bool,
    /// Memory limit of commands, such as 2G [default: the host's `sandbox-memory`]
    #[arg(long, value_name = "SIZE", value_parser = human::parse_size)]
    memory: Option<u64>,
    /// Space for the files that commands write, such as 20G [default: the host's `sandbox-disk`]
    #[arg(long, value_name = "SIZE", value_parser = human::parse_size)]
    disk: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// Remove only entries that are older than this. A running build fails if its own entries are
    /// removed
    #[arg(long, value_name = "DURATION", default_value = "1d")]
    #[arg(value_parser = parse_time)]
    older_than: Duration,
    /// Count the entries without removing them
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn build_image(args: BuildArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let secrets = args.secret.iter().map(SecretArg::read_value);
    let request = BuildImage {
        name: args.name,
        secrets: secrets.collect::<Result<_, _>>()?,
        args: args
            .build_arg
            .iter()
            .filter_map(|arg| read_build_arg(arg))
            .collect(),
        target: args.target,
        fresh_from: args.no_cache.then_some(0),
        pull: args.pull,
        network: args.network,
        private_networks: args.private_networks,
        memory_bytes: args.memory,
        disk_bytes: args.disk,
        ..BuildImage::default()
    };
    let image = run_build(request, args.context, args.file, client, ui).await?;
    ui.print_result(&image, || {
        format!(
            "built {}: {}, {}",
            human::escape(&image.name),
            human::count(image.files, "file", "files"),
            human::size(image.bytes),
        )
    })
}

/// Sends the context, and shows the steps. Reads the Dockerfile unless the request has its text.
pub(super) async fn run_build(
    mut request: BuildImage,
    context: PathBuf,
    dockerfile: Option<PathBuf>,
    client: &Client,
    ui: Ui,
) -> Result<ImageInfo, Failure> {
    let file = dockerfile.unwrap_or_else(|| locate_dockerfile(&context));
    if request.dockerfile.is_empty() {
        request.dockerfile = read_text(&file).map_err(|e| describe_unreadable(&file, &e))?;
    }
    let ignore = read_ignore_file(&context, &file)?;
    request.context = Some(upload_context(context, ignore, client, ui).await?);
    request.logins = find_logins(&request, ui).await;
    follow_build(&request, client, ui).await
}

fn locate_dockerfile(context: &Path) -> PathBuf {
    let [usual, lower] = ["Dockerfile", "dockerfile"].map(|name| context.join(name));
    if !usual.exists() && lower.exists() {
        lower
    } else {
        usual
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let text = if path == Path::new("-") {
        text_file::read_text(io::stdin(), u64::MAX)
    } else {
        text_file::read_text(std::fs::File::open(path)?, u64::MAX)
    };
    text.and_then(text_file::check_line_ends)
}

pub(super) fn describe_unreadable(path: &Path, e: &io::Error) -> Failure {
    let kind = match e.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        _ => ErrorKind::Failed,
    };
    let text = format!("cannot read {}: {e}", path.display());
    Failure::new(kind, human::escape(&text))
}

/// Reads `DOCKERFILE.dockerignore`, or else the `.dockerignore` of the context.
fn read_ignore_file(context: &Path, dockerfile: &Path) -> Result<String, Failure> {
    let mut own = dockerfile.as_os_str().to_owned();
    own.push(".dockerignore");
    for path in [own.into(), context.join(".dockerignore")] {
        match read_text(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            read => return read.map_err(|e| describe_unreadable(&path, &e)),
        }
    }
    Ok(String::new())
}

/// Sends the directory, and returns its key.
async fn upload_context(
    dir: PathBuf,
    ignore: String,
    client: &Client,
    ui: Ui,
) -> Result<String, Failure> {
    std::fs::read_dir(&dir).map_err(|e| describe_unreadable(&dir, &e))?;
    let failed = |e: io::Error| Failure::failed(format!("cannot make a pipe: {e}"));
    let (reader, writer) = io::pipe().map_err(failed)?;
    let reader = pipe::Receiver::from_owned_fd(reader.into()).map_err(failed)?;
    let packing = tasks::spawn_blocking(move || {
        let writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
        for path in tidepool_dockerfile::pack_context(&dir, &ignore, writer)? {
            let cause = ".dockerignore makes an exception for it, and then excludes its directory";
            ui.warn(&format!("{path:?} is copied without its contents: {cause}"));
        }
        io::Result::Ok(())
    });
    // A read error aborts the request, so that half a context does not pass for a whole one.
    let end = futures::stream::once(async { packing.await? }).map_ok(|()| Default::default());
    let content = ReaderStream::with_capacity(reader, BUFFER_BYTES).chain(end);
    let key = tidepool_host_client::generate_key();
    let call = calls::upload_context(&key);
    client.host.upload(&call, content).await?;
    Ok(key)
}

async fn follow_build(request: &BuildImage, client: &Client, ui: Ui) -> Result<ImageInfo, Failure> {
    let mut events = client.ask(&calls::build_image(request)).await?;
    let (mut progress, mut is_line_open) = (None, false);
    loop {
        let event = events.next_event().await?;
        if !matches!(event, BuildEvent::Progress(_)) {
            progress = None;
        }
        if !matches!(event, BuildEvent::Output { .. }) && std::mem::take(&mut is_line_open) {
            print_output("\n");
        }
        match event {
            BuildEvent::Step { number, text } => {
                ui.note(&format!("line {number}: {}", human::escape(&text)));
            }
            BuildEvent::Cached => ui.note("from the cache"),
            BuildEvent::Output { text } if !ui.quiet && !text.is_empty() => {
                is_line_open = !text.ends_with(['\n', '\r']);
                print_output(&text);
            }
            BuildEvent::Output { .. } => {}
            BuildEvent::Warning { text } => ui.warn(&human::escape(&text)),
            BuildEvent::Progress(now) => {
                let line = progress.get_or_insert_with(|| ProgressLine::new(ui));
                line.show(&now);
            }
            BuildEvent::Done { result } => return Ok(*result),
            BuildEvent::Error {
                error,
                exit_code: Some(_),
                ..
            } => {
                let failure = Failure::failed(human::escape(&error.message));
                if request.network {
                    return Err(failure);
                }
                return Err(failure.hint("commands have no network without --network"));
            }
            BuildEvent::Error { error, .. } => return Err(error.into()),
        }
    }
}

/// Prints the output of a command to stderr, without its control characters.
fn print_output(text: &str) {
    let text = text.replace("\r\n", "\n").replace('\t', " ");
    let lines: Vec<String> = text.split(['\n', '\r']).map(human::escape).collect();
    // A closed stderr is no reason to end the build.
    let _ = io::stderr().write_all(lines.join("\n").as_bytes());
}

pub(crate) async fn prune_cache(args: PruneArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = PruneBuilds {
        older_than_ms: u64::try_from(args.older_than.as_millis()).unwrap_or(u64::MAX),
        apply: !args.dry_run,
    };
    let pruned = client.ask(&calls::prune_builds(&request)).await?;
    ui.print_result(&pruned, || {
        format!(
            "{} {} of the build cache; {} kept",
            if pruned.applied {
                "removed"
            } else {
                "would remove"
            },
            human::count(pruned.removed, "entry", "entries"),
            pruned.kept,
        )
    })
}
