//! `tidepool image`: imports and lists the file systems that sandboxes start from.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::{ImageInfo, ImageKind, ImportImage};

use crate::client::Client;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import an image from this host
    #[command(long_about = help::IMAGE_IMPORT, after_help = help::IMAGE_IMPORT_AFTER)]
    Import(ImportArgs),
    /// List the imported images
    #[command(after_help = help::IMAGE_LIST_AFTER)]
    List,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Name of the new image
    name: String,
    /// Directory, tar file (plain, gzip or zstd) or OCI layout (directory or tar file)
    source: PathBuf,
    /// Format of the source; detected by default
    #[arg(long, value_enum)]
    kind: Option<SourceKind>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SourceKind {
    Directory,
    Tar,
    OciLayout,
}

impl From<SourceKind> for ImageKind {
    fn from(kind: SourceKind) -> Self {
        match kind {
            SourceKind::Directory => ImageKind::Directory,
            SourceKind::Tar => ImageKind::Tar,
            SourceKind::OciLayout => ImageKind::OciLayout,
        }
    }
}

pub(crate) async fn run(command: ImageCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        ImageCommand::Import(args) => import_image(args, client, ui).await,
        ImageCommand::List => list_images(client, ui).await,
    }
}

async fn import_image(args: ImportArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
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
    let request = ImportImage {
        name: args.name,
        source: source.to_owned(),
        kind: args.kind.map(Into::into),
    };
    let image = client.ask(&calls::import_image(&request)).await?;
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

async fn list_images(client: &Client, ui: Ui) -> Result<(), Failure> {
    let images = client.ask(&calls::list_images()).await?;
    ui.print_result(&images, || {
        let columns = [
            flexible("NAME"),
            left("TREE"),
            left("DOMAIN"),
            right("FILES"),
            right("SIZE"),
            left("CREATED"),
        ];
        let row = |i: &ImageInfo| {
            vec![
                human::escape(&i.name),
                i.tree.short(),
                i.domain.to_string(),
                i.files.to_string(),
                human::size(i.bytes),
                human::time(i.created_ms),
            ]
        };
        table(&columns, images.iter().map(row).collect())
    })
}
