//! `tidepool image`: lists, shows, names and removes the file systems that sandboxes start from.

use clap::Subcommand;
use tidepool_host_client::calls;
use tidepool_proto::api::{ImageInfo, TagImage};

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::build::{self, BuildArgs, PruneArgs};
use crate::commands::image_import::{ImportArgs, import_image};
use crate::commands::image_pull::{PullArgs, pull_image};
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::key::shell_quote;
use crate::ui::{Ui, fields, flexible, left, right, table};

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Pull an image from a registry
    #[command(long_about = help::IMAGE_PULL, after_help = help::IMAGE_PULL_AFTER)]
    Pull(PullArgs),
    /// Import an image from a directory, a file or stdin
    #[command(long_about = help::IMAGE_IMPORT, after_help = help::IMAGE_IMPORT_AFTER)]
    Import(ImportArgs),
    /// Build an image from a Dockerfile
    #[command(after_help = build::BUILD_AFTER)]
    Build(BuildArgs),
    /// Remove old entries of the build cache
    #[command(after_help = build::PRUNE_AFTER)]
    Prune(PruneArgs),
    /// List the images
    #[command(alias = "ls", after_help = help::IMAGE_LIST_AFTER)]
    List,
    /// Show one image with its configuration
    Show {
        /// Name of the image
        #[arg(value_parser = parse_not_empty)]
        image: String,
    },
    /// Give an image an additional name. If another image has that name, the other image loses it
    Tag {
        /// Name of the image
        #[arg(value_parser = parse_not_empty)]
        image: String,
        /// The additional name
        name: String,
    },
    /// Remove images from the list; existing sandboxes keep their image
    Rm {
        /// Names of images
        #[arg(value_name = "IMAGE", required = true, value_parser = parse_not_empty)]
        images: Vec<String>,
        /// Show the effect without removing anything
        #[arg(long)]
        dry_run: bool,
    },
}

pub(crate) async fn run(command: ImageCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        ImageCommand::Pull(args) => pull_image(args, client, ui).await,
        ImageCommand::Import(args) => import_image(args, client, ui).await,
        ImageCommand::Build(args) => build::build_image(args, client, ui).await,
        ImageCommand::Prune(args) => build::prune_cache(args, client, ui).await,
        ImageCommand::List => list_images(client, ui).await,
        ImageCommand::Show { image } => {
            let image = client.ask(&calls::show_image(&image)).await?;
            ui.print_result(&image, || describe_image(&image))
        }
        ImageCommand::Tag { image, name } => {
            let request = TagImage { name, config: None };
            let named = client.ask(&calls::tag_image(&image, &request)).await?;
            ui.print_result(&named, || {
                let (name, image) = (human::escape(&named.name), human::escape(&image));
                format!("tagged {image} as {name}")
            })
        }
        ImageCommand::Rm { images, dry_run } => remove_images(&images, dry_run, client, ui).await,
    }
}

/// Goes on after a failure, and fails as a whole only if nothing was removed.
async fn remove_images(
    names: &[String],
    is_dry_run: bool,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let (mut removed, mut failures) = (Vec::new(), Vec::new());
    for name in names {
        let call = if is_dry_run {
            calls::show_image(name)
        } else {
            calls::remove_image(name)
        };
        match client.ask(&call).await {
            Ok(image) => removed.push(image),
            Err(failure) => failures.push(failure),
        }
    }
    let failed = failures.len();
    let whole_failure = failures.pop_if(|_| removed.is_empty());
    failures.iter().for_each(|f| ui.warn(&f.message));
    if let Some(failure) = whole_failure {
        return Err(failure);
    }
    ui.print_result(&removed, || {
        let verb = if is_dry_run {
            "would remove"
        } else {
            "removed"
        };
        let describe = |image: &ImageInfo| format!("{verb} {}", human::escape(&image.name));
        Vec::from_iter(removed.iter().map(describe)).join("\n")
    })?;
    if failed > 0 {
        let text = format!("{failed} of {} images could not be removed", names.len());
        return Err(Failure::partial(text).already_reported());
    }
    Ok(())
}

fn describe_image(image: &ImageInfo) -> String {
    let list_lines =
        |lines: &[String]| Vec::from_iter(lines.iter().map(|line| human::escape(line))).join("\n");
    let join_words = |words: &[String]| {
        human::escape(&Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" "))
    };
    let labels = Vec::from_iter(image.labels.iter().map(|(k, v)| format!("{k}={v}")));
    let files = human::count(image.files, "file", "files");
    // A row without a value is left out.
    fields(&[
        ("name", human::escape(&image.name)),
        ("tree", image.tree.to_string()),
        ("domain", image.domain.to_string()),
        ("size", format!("{}, {files}", human::size(image.bytes))),
        ("created", human::time(image.created_ms)),
        ("platform", human::escape(&image.platform)),
        ("digest", human::escape(&image.digest)),
        ("layers", list_lines(&image.layers)),
        ("user", human::escape(&image.user)),
        ("workdir", human::escape(&image.cwd)),
        ("env", list_lines(&image.env)),
        ("entrypoint", join_words(&image.entrypoint)),
        ("command", join_words(&image.cmd)),
        ("labels", list_lines(&labels)),
        ("notes", list_lines(&image.notes)),
    ])
}

pub(super) async fn list_images(client: &Client, ui: Ui) -> Result<(), Failure> {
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
