//! Keeps API keys on the host. `proxy` puts the host's key into requests that carry the
//! placeholder, and masks it in their responses, since some servers quote a key in their errors.

use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::{HeaderValue, Response, StatusCode, Uri, header, request};
use tidepool_basics::tasks;

use crate::Body;
use crate::error::{ProxyError, SettingError};
use crate::mask::Mask;

/// The key that a sandbox uses in place of the host's.
pub const PLACEHOLDER_KEY: &str = "tidepool-host-key";
/// The headers in which model services expect a key.
const KEY_HEADERS: [&str; 4] = ["authorization", "x-api-key", "api-key", "x-goog-api-key"];
const MAX_KEY_BYTES: usize = 16 << 10;
/// A shorter key, such as `EMPTY`, is no secret, and masking it would damage the model's text.
const MIN_MASKED_BYTES: usize = 12;

/// The place of a key on the host.
#[derive(Debug, Clone)]
pub enum KeySource {
    /// It is read for each request, so that a token can be renewed.
    File(PathBuf),
    Variable(ApiKey),
}

impl KeySource {
    /// Parses `file:PATH` or `env:VARIABLE`, and checks that there is a key.
    pub fn open(source: &str) -> Result<Self, SettingError> {
        match source.split_once(':') {
            Some(("file", path)) => read_key_file(path.as_ref()).map(|_| Self::File(path.into())),
            Some(("env", name)) => {
                let value = std::env::var_os(name);
                let value = value.ok_or_else(|| SettingError::MissingVariable(name.into()))?;
                ApiKey::parse(value.as_encoded_bytes(), name).map(Self::Variable)
            }
            _ => Err(SettingError::InvalidKeySource),
        }
    }

    async fn read(self) -> Result<ApiKey, ProxyError> {
        let path = match self {
            Self::Variable(key) => return Ok(key),
            Self::File(path) => path,
        };
        let read = tasks::spawn_blocking(move || read_key_file(&path)).await;
        read.map_err(ProxyError::broken)?.map_err(|e| {
            tracing::error!(error = %e, "cannot read the key of a model service");
            let reason = "the host cannot read its key for this service; its log has the cause";
            ProxyError::refuse(StatusCode::SERVICE_UNAVAILABLE, reason)
        })
    }
}

fn read_key_file(path: &Path) -> Result<ApiKey, SettingError> {
    let mut text = Vec::new();
    let file = std::fs::File::open(path);
    let read = file.and_then(|file| file.take(MAX_KEY_BYTES as u64 + 1).read_to_end(&mut text));
    read.map_err(|cause| SettingError::Unreadable {
        path: path.to_owned(),
        cause,
    })?;
    // A file that was cut must stay too long.
    let decoded =
        tidepool_basics::text_file::decode_text(&text).filter(|_| text.len() <= MAX_KEY_BYTES);
    let text = decoded.map_or(text, String::into_bytes);
    ApiKey::parse(&text, &path.display().to_string())
}

/// A key of the host. It is never printed.
#[derive(Clone)]
pub struct ApiKey(Arc<[u8]>);

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiKey")
    }
}

impl ApiKey {
    fn parse(text: &[u8], place: &str) -> Result<Self, SettingError> {
        let key = text.trim_ascii();
        if key.is_empty() || text.len() > MAX_KEY_BYTES || !key.iter().all(u8::is_ascii_graphic) {
            return Err(SettingError::InvalidKey(place.to_owned()));
        }
        Ok(Self(key.into()))
    }

    fn to_mask(&self) -> Option<Mask> {
        Mask::new(&self.0, MIN_MASKED_BYTES)
    }

    pub(crate) fn mask(&self, bytes: &mut [u8]) {
        if let Some(mask) = self.to_mask() {
            mask.mask(bytes);
        }
    }

    pub(crate) fn mask_response(&self, response: Response<Body>) -> Response<Body> {
        match self.to_mask() {
            Some(mask) => mask.mask_response(response),
            None => response,
        }
    }
}

/// Replaces the placeholder in a request. Returns the host's key if the request carries it now.
/// A request with a key of its own keeps that one.
pub(crate) async fn insert_key(
    head: &mut request::Parts,
    source: Option<KeySource>,
) -> Result<Option<ApiKey>, ProxyError> {
    let places = remove_placeholders(head);
    let mut names = KEY_HEADERS.into_iter();
    let has_own_key = names.any(|name| head.headers.get(name).is_some_and(|v| !v.is_empty()));
    if places.is_empty() || has_own_key {
        return Ok(None);
    }
    let Some(source) = source else {
        let reason = "this host has no key for the URL of this service; start tidepool-host with \
                      --model-key, or give the agent a key of its own";
        return Err(ProxyError::refuse(StatusCode::UNAUTHORIZED, reason));
    };
    let key = source.read().await?;
    for (name, scheme) in places {
        let value = HeaderValue::from_bytes(&[scheme.as_bytes(), &key.0].concat());
        let mut value = value.expect("a key is printable");
        value.set_sensitive(true);
        head.headers.insert(name, value);
    }
    // The key could not be masked in a compressed response, or in parts of one.
    let identity = HeaderValue::from_static("identity");
    head.headers.insert(header::ACCEPT_ENCODING, identity);
    head.headers.remove(header::RANGE);
    Ok(Some(key))
}

/// Returns the headers that the key belongs in, each with the text before the key.
fn remove_placeholders(head: &mut request::Parts) -> Vec<(&'static str, &'static str)> {
    let mut places = Vec::new();
    for name in KEY_HEADERS {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        let scheme = match value.and_then(|value| value.strip_suffix(PLACEHOLDER_KEY)) {
            Some("") => "",
            Some(scheme) if scheme.eq_ignore_ascii_case("bearer ") => "Bearer ",
            _ => continue,
        };
        head.headers.remove(name);
        places.push((name, scheme));
    }
    // Google takes the key from the query too. In a header it stays out of logs.
    if let Some(url) = remove_key_parameter(&head.uri) {
        head.uri = url;
        places.push(("x-goog-api-key", ""));
    }
    places
}

fn remove_key_parameter(url: &Uri) -> Option<Uri> {
    let is_placeholder = |pair: &&str| pair.strip_prefix("key=") == Some(PLACEHOLDER_KEY);
    let (keys, rest): (Vec<&str>, Vec<&str>) = url.query()?.split('&').partition(is_placeholder);
    keys.first()?;
    let path = format!("{}?{}", url.path(), rest.join("&"));
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(path.trim_end_matches('?').parse().ok()?);
    Uri::from_parts(parts).ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::Frame;

    use super::*;

    const KEY: &str = "sk-sk-0123456789";

    fn build_key() -> ApiKey {
        ApiKey::parse(format!("{KEY}\n").as_bytes(), "a test").unwrap()
    }

    /// Returns the URL and the headers with keys, as they go to the service.
    async fn send(url: &str, headers: &[(&str, &str)]) -> String {
        let fill = |text: &str| text.replace('#', PLACEHOLDER_KEY);
        let mut request = http::Request::post(fill(url));
        for (name, value) in headers {
            request = request.header(*name, fill(value));
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let source = KeySource::Variable(build_key());
        insert_key(&mut head, Some(source)).await.unwrap();
        let show = |name: &&str| {
            Some(format!(
                " {name}={}",
                head.headers.get(*name)?.to_str().ok()?
            ))
        };
        let headers: String = KEY_HEADERS
            .iter()
            .chain(&["echo"])
            .filter_map(show)
            .collect();
        format!("{}{headers}", head.uri).replace(KEY, "KEY")
    }

    #[tokio::test]
    async fn key_replaces_the_placeholder_only_where_services_expect_it() {
        let bearer = [("authorization", "bearer #")];
        assert_eq!(send("/", &bearer).await, "/ authorization=Bearer KEY");
        assert_eq!(send("/", &[("api-key", "#")]).await, "/ api-key=KEY");
        assert_eq!(send("/?key=#&a=b", &[]).await, "/?a=b x-goog-api-key=KEY");
        assert!(!send("/#", &[("echo", "#")]).await.contains("KEY"));
        let own = [("x-api-key", "#"), ("authorization", "Bearer mine")];
        assert_eq!(send("/", &own).await, "/ authorization=Bearer mine");
    }

    #[tokio::test]
    async fn key_is_masked_wherever_the_body_is_cut() {
        let text = format!("sk-{KEY}, {KEY}{KEY} sk-");
        for size in 1..text.len() {
            let parts = text.as_bytes().chunks(size).map(Bytes::copy_from_slice);
            let parts: Vec<_> = parts.map(|part| Ok(Frame::data(part))).collect();
            let body = StreamBody::new(futures::stream::iter(parts)).boxed_unsync();
            let masked = build_key()
                .to_mask()
                .unwrap()
                .mask_body(body)
                .collect()
                .await
                .unwrap();
            assert_eq!(masked.to_bytes(), text.replace(KEY, &"*".repeat(KEY.len())));
        }
    }

    #[test]
    fn unusable_source_is_refused_with_its_cause_and_without_the_key() {
        for (source, cause) in [
            (KEY, "write file:PATH or env:VARIABLE"),
            ("file:/no/such/file", "cannot read /no/such/file"),
            ("file:/dev/null", "/dev/null holds no key"),
            ("file:/dev/zero", "/dev/zero holds no key"),
            ("env:TIDEPOOL_NO_SUCH", "TIDEPOOL_NO_SUCH is not set"),
        ] {
            let error = KeySource::open(source).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(KEY), "{error}");
        }
    }
}
