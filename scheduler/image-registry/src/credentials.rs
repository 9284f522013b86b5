//! Finds the account for a registry in Docker's `config.json`, or asks the helper that it names.

use std::path::{Path, PathBuf};
use std::time::Duration;

use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use serde_json::Value;
use tidepool_basics::text_file::decode_text;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;
use tokio::sync::oneshot;

use crate::error::{RegistryError, Result, quote};
use crate::reference::parse_default;

/// With this user, the password is an identity token, as in the protocol of Docker's helpers.
pub(crate) const IDENTITY_TOKEN_USER: &str = "<token>";
const HELPER_TIME: Duration = Duration::from_secs(60);
/// The protocol of helpers has no other way to say that they lack an account.
const NO_ACCOUNT: &str = "credentials not found";

/// Returns the file in which `docker login` keeps the accounts of this process's user.
pub fn locate_own_logins() -> Option<PathBuf> {
    let read = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let of_home = || read("HOME").map(|home| Path::new(&home).join(".docker"));
    let dir = read("DOCKER_CONFIG").map(PathBuf::from).or_else(of_home)?;
    Some(dir.join("config.json"))
}

/// Returns the account that `file` has for `registry`. A missing file has none.
pub async fn find_credentials(file: &Path, registry: &str) -> Result<Option<RegistryCredentials>> {
    let failed = |why: String| {
        let (file, why) = (file.display(), quote(&why));
        let text = format!("cannot get the credentials for {registry} by {file}: {why}");
        RegistryError::new(ErrorKind::Denied, text)
    };
    let config = match tokio::fs::read(file).await {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|e| failed(e.to_string()))?,
    };
    let config = remove_empty_fields(&config).unwrap_or(config);
    let (server, (sender, found)) = (name_server(registry), oneshot::channel());
    // A task would keep its runtime from ending while a helper hangs.
    std::thread::spawn(move || sender.send(get_credential_from_reader(&config[..], &server)));
    let Ok(Ok(found)) = tokio::time::timeout(HELPER_TIME, found).await else {
        return Err(failed("its helper does not answer".into()));
    };
    match found {
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok(Some(RegistryCredentials { username, password }))
        }
        Ok(DockerCredential::IdentityToken(password)) => {
            let username = IDENTITY_TOKEN_USER.to_owned();
            Ok(Some(RegistryCredentials { username, password }))
        }
        Err(CredentialRetrievalError::NoCredentialConfigured) => Ok(None),
        Err(CredentialRetrievalError::HelperFailure { stdout, .. })
            if stdout.contains(NO_ACCOUNT) =>
        {
            Ok(None)
        }
        Err(e) => Err(failed(e.to_string())),
    }
}

/// Docker takes an empty field of an account for a missing one, and the library does not.
fn remove_empty_fields(config: &[u8]) -> Option<Vec<u8>> {
    let mut config: Value = serde_json::from_str(&decode_text(config)?).ok()?;
    if let Some(Value::Object(accounts)) = config.get_mut("auths") {
        for account in accounts.values_mut().filter_map(Value::as_object_mut) {
            account.retain(|_, value| value.as_str() != Some(""));
        }
    }
    serde_json::to_vec(&config).ok()
}

/// Docker keeps the account of the default registry under the URL of its first API.
fn name_server(registry: &str) -> String {
    let default = parse_default();
    if registry == default.registry() {
        return format!("https://{}/v1/", default.resolve_registry());
    }
    registry.to_owned()
}
