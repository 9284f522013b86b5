//! One server that may have an image, a mirror or its registry, and the connection to it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, RegistryOperation};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;
use tokio::sync::Mutex;

use crate::credentials::find_credentials;
use crate::error::{RegistryError, Result, Retry};
use crate::settings::{Mirror, RegistrySettings};

const CONNECT_TIME: Duration = Duration::from_secs(15);
/// A response that stalls for this long is requested again.
const READ_TIME: Duration = Duration::from_secs(60);
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// A client that has logged in, with the image's name at its server.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    pub(crate) reference: Reference,
    pub(crate) auth: RegistryAuth,
    /// Why HTTPS failed, if this is plain HTTP in its place.
    pub(crate) tls_failure: Option<String>,
}

pub(crate) struct Endpoint {
    settings: Arc<RegistrySettings>,
    reference: Reference,
    /// The second is tried if no connection comes about with the first.
    protocols: Vec<ClientProtocol>,
    /// Without them, those of the host apply.
    credentials: Option<RegistryCredentials>,
    connection: Mutex<Option<Connection>>,
}

impl Endpoint {
    pub(crate) fn of_registry(
        settings: Arc<RegistrySettings>,
        reference: Reference,
        credentials: Option<RegistryCredentials>,
    ) -> Self {
        let mut protocols = vec![ClientProtocol::Https];
        if settings.allows_plain_http(reference.registry()) {
            protocols.push(ClientProtocol::Http);
        }
        Self {
            settings,
            reference,
            protocols,
            credentials,
            connection: Mutex::default(),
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
        let protocol = if mirror.is_plain {
            ClientProtocol::Http
        } else {
            ClientProtocol::Https
        };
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
        if let Some(connection) = &*kept {
            return Ok(connection.clone());
        }
        let auth = self.find_auth().await?;
        let mut connected = self.log_in(&self.protocols[0], &auth).await;
        if let (Err(first), Some(second)) = (&connected, self.protocols.get(1))
            && first.retry == Retry::IfReachedBefore
        {
            let first = first.message.clone();
            connected = match self.log_in(second, &auth).await {
                Ok(connection) => Ok(Connection {
                    tls_failure: Some(first),
                    ..connection
                }),
                Err(e) => Err(e.after_tls_failure(Some(first))),
            };
        }
        Ok(kept.insert(connected?).clone())
    }

    /// Lets the next request log in again.
    pub(crate) async fn disconnect(&self) {
        *self.connection.lock().await = None;
    }

    async fn find_auth(&self) -> Result<RegistryAuth> {
        let credentials = match (&self.credentials, &self.settings.logins) {
            (None, Some(file)) => find_credentials(file, self.host()).await?,
            (given, _) => given.clone(),
        };
        let to_basic = |c: RegistryCredentials| RegistryAuth::Basic(c.username, c.password);
        Ok(credentials.map_or(RegistryAuth::Anonymous, to_basic))
    }

    async fn log_in(&self, protocol: &ClientProtocol, auth: &RegistryAuth) -> Result<Connection> {
        let (protocol, settings) = (protocol.clone(), self.settings.clone());
        let built = tokio::task::spawn_blocking(move || build_client(protocol, &settings)).await;
        let client = built.map_err(|e| RegistryError::new(ErrorKind::Failed, e.to_string()))??;
        let (reference, auth) = (self.reference.clone(), auth.clone());
        client
            .auth(&reference, &auth, RegistryOperation::Pull)
            .await?;
        Ok(Connection {
            client,
            reference,
            auth,
            tls_failure: None,
        })
    }
}

fn build_client(protocol: ClientProtocol, settings: &RegistrySettings) -> Result<Client> {
    // It fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // `oci-client` would panic.
    if rustls_native_certs::load_native_certs().certs.is_empty() {
        let text = "this host has no root certificates; install the package ca-certificates";
        return Err(RegistryError::new(ErrorKind::Failed, text));
    }
    let roots = settings
        .root_certificates
        .iter()
        .map(|file| read_certificate(file));
    let unproxied = read_variable("NO_PROXY").unwrap_or_default();
    Ok(Client::try_from(ClientConfig {
        protocol,
        extra_root_certificates: roots.collect::<Result<_>>()?,
        connect_timeout: Some(CONNECT_TIME),
        read_timeout: Some(READ_TIME),
        user_agent: concat!("tidepool/", env!("CARGO_PKG_VERSION")),
        https_proxy: read_variable("HTTPS_PROXY").or_else(|| read_variable("ALL_PROXY")),
        http_proxy: read_variable("HTTP_PROXY").or_else(|| read_variable("ALL_PROXY")),
        no_proxy: Some(format!("{LOOPBACK},{unproxied}")),
        ..ClientConfig::default()
    })?)
}

fn read_certificate(file: &Path) -> Result<Certificate> {
    let data = std::fs::read(file).map_err(|e| {
        let text = format!("cannot read the certificate {}: {e}", file.display());
        RegistryError::new(ErrorKind::Failed, text)
    })?;
    let encoding = CertificateEncoding::Pem;
    Ok(Certificate { encoding, data })
}

/// Reads a variable in upper or lower case.
fn read_variable(name: &str) -> Option<String> {
    let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    read(name).or_else(|| read(&name.to_lowercase()))
}
