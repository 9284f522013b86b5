//! `tidepool sandbox create --compose`: turns a Compose project into the group of a creation.
//!
//! The daemon reads the project. `files` sends it the files, and `copies` packs the binds.

mod copies;
mod files;
mod links;

use std::path::PathBuf;

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::compose::{ComposeBuild, ComposeImage, PullPolicy};
use tidepool_proto::api::groups::Group;
use tidepool_proto::api::{CreateSandbox, ImageInfo, PullImage};
use tidepool_startup::seconds::parse_seconds;

use super::build::run_build;
use super::build_inputs::SecretArg;
use super::image_import::warn_about_notes;
use super::image_pull::find_own_credentials;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

#[derive(Debug, Args)]
pub(crate) struct ComposeOptions {
    /// Run the services of this Compose file, or of the Compose files in this directory;
    /// repeatable, and later files override earlier files
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["image", "image_name", "run_entrypoint"])]
    compose: Vec<PathBuf>,
    /// Also run the services of this Compose profile; repeatable
    #[arg(long, value_name = "NAME", requires = "compose")]
    profile: Vec<String>,
    /// Service of the commands that name no service [default: the service with `x-default`, else
    /// the service `default`, else the first service]
    #[arg(long, value_name = "SERVICE", requires = "compose")]
    default_service: Option<String>,
    /// Fail if the services are not ready after this time [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, requires = "compose")]
    start_timeout: Option<u32>,
}

impl ComposeOptions {
    pub(super) fn has_project(&self) -> bool {
        !self.compose.is_empty()
    }
}

/// Reads the project, packs its binds, and provides its images.
pub(super) async fn prepare_group(
    options: ComposeOptions,
    env_files: &[PathBuf],
    request: &CreateSandbox,
    client: &Client,
    ui: Ui,
) -> Result<Group, Failure> {
    let project = files::read_project(&options, env_files, client).await?;
    for warning in &project.warnings {
        ui.warn(&human::escape(warning));
    }
    let mut group = project.group;
    group.start_timeout_s = options.start_timeout;
    if let Some(name) = options.default_service {
        if group.services.iter().all(|service| service.name != name) {
            let text = format!("the project has no service {}", human::escape(&name));
            return Err(Failure::usage(text));
        }
        group.default_service = Some(name);
    }
    let joined = links::join_linked_copies(&mut group, &project.copies);
    copies::add_copies(&mut group, &joined, client, ui).await?;
    for image in project.images {
        let users = image.services.clone();
        let provided = provide_image(image, request, client, ui).await?;
        let services = group.services.iter_mut();
        for service in services.filter(|service| users.contains(&service.name)) {
            service.image = provided.name.clone();
        }
    }
    let names = Vec::from_iter(group.services.iter().map(|service| service.name.as_str()));
    ui.note(&format!("starting {}", human::escape(&names.join(", "))));
    Ok(group)
}

async fn provide_image(
    image: ComposeImage,
    creation: &CreateSandbox,
    client: &Client,
    ui: Ui,
) -> Result<ImageInfo, Failure> {
    let users = human::escape(&image.services.join(", "));
    if let Some(build) = image.build {
        ui.note(&format!("building the image of {users}"));
        return build_image(build, creation, client, ui).await;
    }
    ui.note(&format!("using {} for {users}", human::escape(&image.name)));
    if image.pull == PullPolicy::Never {
        return client.ask(&calls::show_image(&image.name)).await;
    }
    let request = PullImage {
        if_missing: image.pull == PullPolicy::Missing,
        platform: image.platform,
        credentials: find_own_credentials(&image.name, ui).await,
    };
    let pulled = client
        .ask(&calls::pull_image(&image.name, &request))
        .await?;
    warn_about_notes(&pulled, ui);
    Ok(pulled)
}

async fn build_image(
    build: ComposeBuild,
    creation: &CreateSandbox,
    client: &Client,
    ui: Ui,
) -> Result<ImageInfo, Failure> {
    let mut request = build.request;
    request.private_networks = request.network && creation.private_networks;
    for (id, path) in build.secret_files {
        request
            .secrets
            .extend([SecretArg::of_file(id, path).read_value()?]);
    }
    let dockerfile = build.dockerfile.map(PathBuf::from);
    run_build(request, build.context.into(), dockerfile, client, ui).await
}
