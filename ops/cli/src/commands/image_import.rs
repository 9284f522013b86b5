//! `tidepool image import`: names a source on the host, or uploads one.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use futures::TryStreamExt;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{ImageInfo, ImageKind, ImportImage, Progress, UploadImage};
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::progress::ProgressLine;
use crate::ui::Ui;

const STDIN: &str = "-";
const BUFFER_BYTES: usize = 1 << 18;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Name of the new image
    name: String,
    /// Directory or tar file, or - for a tar on stdin
    source: PathBuf,
    /// Format of the source; detected by default
    #[arg(long, value_enum)]
    kind: Option<SourceKind>,
    /// If an image of this name exists, give the name to the new image
    #[arg(long)]
    replace: bool,
    /// Tag of the image to import, if the source contains several images
    #[arg(long, value_name = "TAG")]
    select: Option<String>,
    /// Platform of the image, such as linux/arm64 [default: the host's platform]
    #[arg(long)]
    platform: Option<String>,
    /// Upload the file from this machine, even if the host has a file at the same path
    #[arg(long)]
    upload: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SourceKind {
    Directory,
    Tar,
    OciLayout,
    DockerArchive,
}

impl From<SourceKind> for ImageKind {
    fn from(kind: SourceKind) -> Self {
        match kind {
            SourceKind::Directory => ImageKind::Directory,
            SourceKind::Tar => ImageKind::Tar,
            SourceKind::OciLayout => ImageKind::OciLayout,
            SourceKind::DockerArchive => ImageKind::DockerArchive,
        }
    }
}

pub(crate) async fn import_image(args: ImportArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let local = std::fs::metadata(&args.source).ok();
    // The daemon cannot open this process's pipes and descriptors.
    let is_stream = args.source == Path::new(STDIN)
        || ["/dev/stdin", "/dev/fd", "/proc/self"]
            .iter()
            .any(|own| args.source.starts_with(own))
        || local.as_ref().is_some_and(|m| !m.is_file() && !m.is_dir());
    let image = if args.upload || is_stream {
        upload_source(&args, client, ui).await?
    } else {
        match client
            .ask(&calls::import_image(&build_request(&args)?))
            .await
        {
            // A team reads no paths of the host.
            Err(f)
                if matches!(f.kind(), Some(ErrorKind::NotFound | ErrorKind::Denied))
                    && local.is_some() =>
            {
                upload_source(&args, client, ui).await?
            }
            Ok(image) if local.is_some() && client.has_named_hosts() => {
                ui.note("the host has read this path on its own disk; --upload sends your file");
                image
            }
            imported => imported?,
        }
    };
    warn_about_notes(&image, ui);
    ui.print_result(&image, || {
        format!(
            "imported {}: {}, {}; {} sent to the store",
            human::escape(&image.name),
            human::count(image.files, "file", "files"),
            human::size(image.bytes),
            human::size(image.sent_bytes),
        )
    })
}

pub(crate) fn warn_about_notes(image: &ImageInfo, ui: Ui) {
    for note in &image.notes {
        ui.warn(&human::escape(note));
    }
}

fn build_request(args: &ImportArgs) -> Result<ImportImage, Failure> {
    // The daemon has a different working directory, so it needs an absolute path.
    let source = std::path::absolute(&args.source).map_err(|e| {
        Failure::usage(format!(
            "cannot find the absolute path of {}: {e}",
            args.source.display()
        ))
    })?;
    let source = source.to_str().ok_or_else(|| {
        Failure::usage(format!(
            "the path {} is not valid UTF-8; rename it",
            source.display()
        ))
    })?;
    Ok(ImportImage {
        name: args.name.clone(),
        source: source.to_owned(),
        kind: args.kind.map(Into::into),
        replace: args.replace,
        select: args.select.clone(),
        platform: args.platform.clone(),
        config: None,
    })
}

async fn upload_source(args: &ImportArgs, client: &Client, ui: Ui) -> Result<ImageInfo, Failure> {
    let (reader, total) = open_source(&args.source).await?;
    let (mut line, mut done) = (ProgressLine::new(ui), 0);
    let content = ReaderStream::with_capacity(reader, BUFFER_BYTES).inspect_ok(move |piece| {
        done += piece.len() as u64;
        let stage = "uploading".to_owned();
        line.show(&Progress { stage, done, total });
    });
    let options = UploadImage {
        kind: args.kind.map(Into::into),
        replace: args.replace,
        select: args.select.clone(),
        platform: args.platform.clone(),
    };
    let call = calls::upload_image(&args.name, &options);
    Ok(client.host.upload(&call, content).await?)
}

type Source = Box<dyn AsyncRead + Send + Unpin>;

/// Opens a source, and returns its length if that is known.
async fn open_source(path: &Path) -> Result<(Source, Option<u64>), Failure> {
    if path == Path::new(STDIN) {
        return Ok((Box::new(tokio::io::stdin()), None));
    }
    let failed = |e: std::io::Error| {
        let kind = match e.kind() {
            std::io::ErrorKind::NotFound => ErrorKind::NotFound,
            _ => ErrorKind::Failed,
        };
        Failure::new(kind, format!("cannot read {}: {e}", path.display()))
    };
    let file = tokio::fs::File::open(path).await.map_err(failed)?;
    let meta = file.metadata().await.map_err(failed)?;
    if meta.is_dir() {
        let text = format!(
            "{} is a directory of this machine, not of the host",
            path.display()
        );
        return Err(Failure::new(ErrorKind::NotFound, text)
            .hint("send it as a tar: tar -C DIR --xattrs -c . | tidepool image import NAME -"));
    }
    Ok((Box::new(file), meta.is_file().then_some(meta.len())))
}
