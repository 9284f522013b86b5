//! `tidepool image pull`, and the pulls of new sandboxes that need this user's accounts.

use clap::Args;
use tidepool_basics::text_file::read_text;
use tidepool_host_client::calls;
use tidepool_image_registry::{ImageReference, find_credentials, locate_own_logins};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{
    CreateSandbox, PullImage, RegistryCredentials, SandboxInfo, is_registry_name,
};

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::explain_taken_name;
use crate::commands::image_import::warn_about_notes;
use crate::failure::{Cause, Failure};
use crate::human;
use crate::ui::Ui;

const MAX_PASSWORD_BYTES: u64 = 64 << 10;

#[derive(Debug, Args)]
pub(crate) struct PullArgs {
    /// Name of the image in its registry, with a tag or a digest [default tag: latest]
    #[arg(value_parser = parse_not_empty)]
    image: String,
    /// Platform of the image, such as linux/arm64 [default: the host's platform]
    #[arg(long)]
    platform: Option<String>,
    /// Pull only if the cluster has no image of this name
    #[arg(long)]
    if_missing: bool,
    /// Account at the registry [default: the account of `docker login`, else the host's account]
    #[arg(long, requires = "password_stdin")]
    username: Option<String>,
    /// Read the password or access token of the account from stdin
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

pub(crate) async fn pull_image(args: PullArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let credentials = match args.username.filter(|_| args.password_stdin) {
        Some(username) => {
            let password = read_password()?;
            Some(RegistryCredentials { username, password })
        }
        None => find_own_credentials(&args.image, ui).await,
    };
    let request = PullImage {
        if_missing: args.if_missing,
        platform: args.platform,
        credentials,
    };
    let image = client
        .ask(&calls::pull_image(&args.image, &request))
        .await?;
    warn_about_notes(&image, ui);
    ui.print_result(&image, || {
        format!(
            "pulled {}: {}, {}; {} fetched, {} sent to the store",
            human::escape(&image.name),
            human::count(image.files, "file", "files"),
            human::size(image.bytes),
            human::size(image.fetched_bytes),
            human::size(image.sent_bytes),
        )
    })
}

fn read_password() -> Result<String, Failure> {
    let text = read_text(std::io::stdin(), MAX_PASSWORD_BYTES)
        .map_err(|e| Failure::usage(format!("cannot read the password from stdin: {e}")))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::usage("stdin has no password")),
        password => Ok(password.to_owned()),
    }
}

/// Returns the account that `docker login` has stored for the registry of an image. A broken
/// helper causes only a warning, since the image may be public.
pub(super) async fn find_own_credentials(image: &str, ui: Ui) -> Option<RegistryCredentials> {
    let logins = locate_own_logins().filter(|file| file.exists())?;
    let reference = ImageReference::parse(image).ok()?;
    let found = find_credentials(&logins, reference.registry()).await;
    found.inspect_err(|e| ui.warn(&e.to_string())).ok()?
}

/// Creates a sandbox. If the host cannot pull the image by itself, this user's account is tried.
pub(crate) async fn create_with_login(
    request: &CreateSandbox,
    client: &Client,
    ui: Ui,
) -> Result<SandboxInfo, Failure> {
    let create = calls::create_sandbox(request);
    let failure = match client.ask_keyed(&create).await {
        Err(f) if f.kind() == Some(ErrorKind::NotFound) && is_registry_name(&request.image) => f,
        Err(f) => return Err(explain_taken_name(f, &request.name, client).await),
        created => return created,
    };
    let Some(credentials) = find_own_credentials(&request.image, ui).await else {
        return Err(failure);
    };
    let pull = PullImage {
        if_missing: true,
        platform: None,
        credentials: Some(credentials),
    };
    if let Err(f) = client.ask(&calls::pull_image(&request.image, &pull)).await {
        let cause = Cause::Kind(ErrorKind::NotFound);
        return Err(Failure { cause, ..f });
    }
    client.ask_keyed(&create).await
}
