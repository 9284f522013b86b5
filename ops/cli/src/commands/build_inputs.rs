//! The values that `tidepool image build` takes from its user's files and environment.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_dockerfile::limits::MAX_SECRET_BYTES;
use tidepool_dockerfile::plan::Plan;
use tidepool_image_registry::ImageReference;
use tidepool_proto::api::{BuildImage, BuildSecret, RegistryCredentials};

use super::image_pull::find_own_credentials;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// A `--secret`. Without a source, its id names a variable or else a file.
#[derive(Debug, Clone, Default)]
pub(super) struct SecretArg {
    id: String,
    file: Option<String>,
    variable: Option<String>,
}

pub(super) fn parse_secret(text: &str) -> Result<SecretArg, String> {
    let usage = || "write id=ID,src=FILE or id=ID,env=VARIABLE".to_owned();
    let (mut secret, mut kind) = (SecretArg::default(), None);
    for field in text.split(',') {
        match field.split_once('=').ok_or_else(usage)? {
            ("id", id) => secret.id = id.into(),
            ("src" | "source", file) => secret.file = Some(file.into()),
            ("env", name) => secret.variable = Some(name.into()),
            ("type", given @ ("file" | "env")) => kind = Some(given),
            _ => return Err(usage()),
        }
    }
    if kind == Some("env") {
        secret.variable = secret
            .variable
            .or(secret.file.take())
            .or(Some(secret.id.clone()));
    }
    if secret.id.is_empty() {
        return Err(usage());
    }
    Ok(secret)
}

impl SecretArg {
    pub(super) fn of_file(id: String, path: String) -> Self {
        Self {
            id,
            file: Some(path),
            variable: None,
        }
    }

    pub(super) fn read_value(&self) -> Result<(String, BuildSecret), Failure> {
        let refuse = |why: String| {
            Failure::failed(human::escape(&format!(
                "cannot read the secret {}: {why}",
                self.id
            )))
        };
        let mut bytes = Vec::new();
        match (&self.variable, &self.file, std::env::var_os(&self.id)) {
            (Some(name), ..) => {
                let unset = || refuse(format!("{name} is not set"));
                bytes = std::env::var_os(name).ok_or_else(unset)?.into_vec();
            }
            (None, None, Some(value)) => bytes = value.into_vec(),
            (None, file, _) => {
                let path = file.as_ref().unwrap_or(&self.id);
                let file = std::fs::File::open(path);
                let read =
                    file.and_then(|f| f.take(MAX_SECRET_BYTES as u64 + 1).read_to_end(&mut bytes));
                read.map_err(|e| refuse(format!("{path}: {e}")))?;
            }
        }
        if bytes.len() > MAX_SECRET_BYTES {
            return Err(refuse(format!(
                "it has over {} KiB",
                MAX_SECRET_BYTES >> 10
            )));
        }
        Ok((self.id.clone(), BuildSecret(STANDARD.encode(bytes))))
    }
}

pub(super) fn parse_build_arg(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("{text:?} is neither KEY=VALUE nor KEY"));
    }
    Ok(text.into())
}

/// A name alone takes the value of that variable. If it has none, the Dockerfile's default stays.
pub(super) fn read_build_arg(text: &str) -> Option<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) => Some((name.into(), value.into())),
        None => Some((
            text.into(),
            std::env::var_os(text)?.to_string_lossy().into(),
        )),
    }
}

/// Finds this user's accounts at the registries that the build needs, and at no others.
pub(super) async fn find_logins(
    request: &BuildImage,
    ui: Ui,
) -> BTreeMap<String, RegistryCredentials> {
    // The daemon reports a faulty Dockerfile.
    let images = Plan::list_possible_images(request);
    let find_registry = |image: String| {
        Some((
            ImageReference::parse(&image).ok()?.registry().to_owned(),
            image,
        ))
    };
    let mut logins = BTreeMap::new();
    for (registry, image) in BTreeMap::from_iter(images.into_iter().filter_map(find_registry)) {
        logins.extend(
            find_own_credentials(&image, ui)
                .await
                .map(|login| (registry, login)),
        );
    }
    logins
}
