//! Fetches a manifest or an index from one server, and verifies its digest.

use bytes::Bytes;
use reqwest::header::ACCEPT;
use reqwest::{Method, Response};
use ring::digest::{SHA256, SHA384, SHA512};
use tidepool_proto::ErrorKind;

use crate::connection::Connection;
use crate::error::{RegistryError, Result, quote};
use crate::response::read_body;

const MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// Returns the digest that the server states for the image's name.
pub(crate) async fn find_digest(connection: Connection) -> Result<String> {
    let response = request(&connection, Method::HEAD, connection.reference.digest()).await?;
    match read_stated_digest(&response) {
        Some(digest) => Ok(digest),
        None => Ok(fetch_manifest(connection, None).await?.1),
    }
}

/// Returns the document with `digest`, or else that of the image's name, and its digest.
pub(crate) async fn fetch_manifest(
    connection: Connection,
    digest: Option<&str>,
) -> Result<(Bytes, String)> {
    let wanted = digest.or(connection.reference.digest());
    let response = request(&connection, Method::GET, wanted).await?;
    let expected = wanted
        .map(String::from)
        .or_else(|| read_stated_digest(&response));
    let body = read_body(response).await?;
    let (name, algorithm) = match expected.as_ref().and_then(|digest| digest.split_once(':')) {
        Some(("sha512", _)) => ("sha512", &SHA512),
        Some(("sha384", _)) => ("sha384", &SHA384),
        _ => ("sha256", &SHA256),
    };
    let found = format!(
        "{name}:{}",
        hex::encode(ring::digest::digest(algorithm, &body))
    );
    if let Some(expected) = expected.filter(|expected| *expected != found) {
        let text = format!("manifest {} does not match its digest", quote(&expected));
        return Err(RegistryError::new(ErrorKind::Failed, text));
    }
    Ok((body.into(), found))
}

async fn request(
    connection: &Connection,
    method: Method,
    digest: Option<&str>,
) -> Result<Response> {
    let name = digest.or(connection.reference.tag()).unwrap_or("latest");
    let request = connection.prepare(method, &format!("manifests/{name}"));
    connection.send(request.header(ACCEPT, MEDIA_TYPES)).await
}

fn read_stated_digest(response: &Response) -> Option<String> {
    let digest = response
        .headers()
        .get("docker-content-digest")?
        .to_str()
        .ok()?;
    (!digest.is_empty()).then(|| digest.to_owned())
}
