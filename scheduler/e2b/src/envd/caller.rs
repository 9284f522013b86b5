//! The sender of a request: its sandbox, its user, and its proof of access. Every handler of `envd`
//! takes a [`Caller`].

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use tidepool_proto::api::files::FileQuery;

use crate::error::{Code, Error, Result};
use crate::gateway::{Gateway, find_header, is_same_secret};
use crate::ports::find_target;
use crate::record::now_ms;
use crate::sandbox::Sandbox;

const DEFAULT_USER: &str = "user";

/// An admitted client of a running sandbox.
pub(super) struct Caller {
    pub(super) sandbox: Sandbox,
    /// The environment variables that every command of the sandbox gets.
    pub(super) env: BTreeMap<String, String>,
    pub(super) user: String,
    /// The client's time limit for this call. `None` means no limit.
    pub(super) timeout_ms: Option<u64>,
}

/// The query of a download or an upload.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct FileUrl {
    pub(super) path: String,
    username: Option<String>,
    signature: Option<String>,
    /// Seconds since the Unix epoch.
    signature_expiration: Option<u64>,
}

impl FromRequestParts<Arc<Gateway>> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, gateway: &Arc<Gateway>) -> Result<Self> {
        let headers = &parts.headers;
        let query = parts.uri.query().filter(|_| parts.uri.path() == "/files");
        let url: FileUrl =
            serde_urlencoded::from_str(query.unwrap_or("")).map_err(Error::invalid)?;
        let (id, user) = if url.signature.is_some() {
            (url.find_signer(gateway, &parts.method).await?, url.username)
        } else {
            let (id, _) = find_target(headers).unwrap_or_default();
            gateway.check_access_token(headers, id)?;
            (id.to_owned(), url.username.or_else(|| find_user(headers)))
        };
        let sandbox = Sandbox::new(gateway, &id)?;
        let timeout_ms = find_header(headers, "Connect-Timeout-Ms").and_then(|ms| ms.parse().ok());
        Ok(Self {
            env: sandbox.wake().await?.env,
            sandbox,
            user: user.unwrap_or_else(|| DEFAULT_USER.into()),
            timeout_ms: timeout_ms.filter(|ms| *ms > 0),
        })
    }
}

impl Caller {
    /// Completes the parameters of a file request to the host: the path, and this caller's user.
    pub(super) fn build_query(&self, path: &str, options: FileQuery) -> FileQuery {
        FileQuery {
            path: anchor_path(path),
            user: Some(self.user.clone()),
            ..options
        }
    }
}

impl FileUrl {
    /// Finds the sandbox whose token has signed this URL, which itself names no sandbox.
    async fn find_signer(&self, gateway: &Gateway, method: &Method) -> Result<String> {
        if self
            .signature_expiration
            .is_some_and(|end| end < now_ms() / 1000)
        {
            return Err(Code::Unauthenticated.because("the signature has expired"));
        }
        let operation = if method == Method::POST {
            "write"
        } else {
            "read"
        };
        let sent = self.signature.as_deref().unwrap_or_default();
        let has_signed = |id: &String| {
            is_same_secret(
                sent,
                &self.sign(operation, &gateway.derive_access_token(id)),
            )
        };
        let mut ids = gateway.list_records().await?.into_iter().map(|(id, _)| id);
        ids.find(has_signed)
            .ok_or_else(|| Code::Unauthenticated.because("the signature is wrong"))
    }

    fn sign(&self, operation: &str, token: &str) -> String {
        let user = self.username.as_deref().unwrap_or_default();
        let mut text = format!("{}:{operation}:{user}:{token}", self.path);
        text.extend(self.signature_expiration.map(|end| format!(":{end}")));
        format!(
            "v1_{}",
            STANDARD_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
        )
    }
}

fn find_user(headers: &HeaderMap) -> Option<String> {
    let encoded = find_header(headers, "Authorization")?.strip_prefix("Basic ")?;
    let credentials = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    Some(credentials.split(':').next()?.to_owned())
}

/// Lets a relative path begin in the user's home, as at E2B.
pub(super) fn anchor_path(path: &str) -> String {
    match path.as_bytes() {
        [b'/', ..] | [b'~'] | [b'~', b'/', ..] => path.to_owned(),
        _ => format!("~/{path}"),
    }
}
