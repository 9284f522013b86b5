//! One server that may have an image, a mirror or its registry, and the connection to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use oci_spec::distribution::Reference;
use reqwest::Client;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;
use tokio::sync::Mutex;

use crate::connection::Connection;
use crate::credentials::find_credentials;
use crate::error::{RegistryError, Result, Retry};
use crate::settings::{Mirror, RegistrySettings};

const CONNECT_TIME: Duration = Duration::from_secs(15);
/// A response that stalls for this long is requested again.
const READ_TIME: Duration = Duration::from_secs(60);

pub(crate) struct Endpoint {
    settings: Arc<RegistrySettings>,
    reference: Reference,
    /// The second is tried if no connection comes about with the first.
    protocols: Vec<&'static str>,
    /// Without them, those of the host apply.
    credentials: Option<RegistryCredentials>,
    connection: Mutex<Option<Connection>>,
    /// The last failure with a `Retry-After`. Until then, it is the result of all requests.
    postponement: parking_lot::Mutex<Option<RegistryError>>,
}

impl Endpoint {
    pub(crate) fn of_registry(
        settings: Arc<RegistrySettings>,
        reference: Reference,
        credentials: Option<RegistryCredentials>,
    ) -> Self {
        let mut protocols = vec!["https"];
        if settings.allows_plain_http(reference.registry()) {
            protocols.push("http");
        }
        Self {
            settings,
            reference,
            protocols,
            credentials,
            connection: Mutex::default(),
            postponement: Default::default(),
        }
    }

    pub(crate) fn of_mirror(
        settings: Arc<RegistrySettings>,
        mirror: &Mirror,
        image: &Reference,
    ) -> Self {
        let repository = format!("{}{}", mirror.prefix, image.repository());
        let tag = image.tag().unwrap_or_default().to_owned();
        let mut reference = Reference::with_tag(mirror.host.clone(), repository, tag);
        if let Some(digest) = image.digest() {
            reference = reference.clone_with_digest(digest.to_owned());
        }
        let protocol = if mirror.is_plain { "http" } else { "https" };
        Self {
            protocols: vec![protocol],
            ..Self::of_registry(settings, reference, None)
        }
    }

    pub(crate) fn host(&self) -> &str {
        self.reference.registry()
    }

    pub(crate) async fn connect(&self) -> Result<Connection> {
        let mut kept = self.connection.lock().await;
        if let Some(failure) = &*self.postponement.lock()
            && matches!(failure.retry, Retry::At(time) if time > Instant::now())
        {
            return Err(failure.clone());
        }
        if let Some(connection) = &*kept {
            return Ok(connection.clone());
        }
        let (account, settings) = (self.find_account().await?, self.settings.clone());
        let server = self.host().to_owned();
        let built = tokio::task::spawn_blocking(move || build_client(&settings, &server)).await;
        let client = built.map_err(|e| RegistryError::new(ErrorKind::Failed, e.to_string()))??;
        let open = |scheme: &'static str| {
            Connection::open(
                client.clone(),
                scheme,
                self.reference.clone(),
                account.clone(),
            )
        };
        let mut connected = open(self.protocols[0]).await;
        if let (Err(first), Some(second)) = (&connected, self.protocols.get(1))
            && first.retry == Retry::IfReachedBefore
        {
            let first = first.message.clone();
            connected = match open(second).await {
                Ok(mut connection) => {
                    connection.tls_failure = Some(first);
                    Ok(connection)
                }
                Err(e) => Err(e.after_tls_failure(Some(first))),
            };
        }
        Ok(kept.insert(connected?).clone())
    }

    /// Lets the next request log in again, but not before the time that the server has named.
    pub(crate) async fn note_failure(&self, failure: &RegistryError) {
        if let Retry::At(_) = failure.retry {
            *self.postponement.lock() = Some(failure.clone());
        }
        *self.connection.lock().await = None;
    }

    async fn find_account(&self) -> Result<Option<RegistryCredentials>> {
        match (&self.credentials, &self.settings.logins) {
            (None, Some(file)) => find_credentials(file, self.host()).await,
            (given, _) => Ok(given.clone()),
        }
    }
}

fn build_client(settings: &RegistrySettings, server: &str) -> Result<Client> {
    let outbound = settings.outbound.with_roots(&settings.root_certificates);
    let outbound = outbound.map_err(|e| RegistryError::new(ErrorKind::Failed, e.to_string()))?;
    let client = match settings.choose_reach(server) {
        Some(reach) => outbound.prepare_guarded_client(reach),
        None => outbound.prepare_client(),
    };
    Ok(client
        .connect_timeout(CONNECT_TIME)
        .read_timeout(READ_TIME)
        .build()?)
}
