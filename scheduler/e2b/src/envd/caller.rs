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
use tidepool_proto::ErrorReason;
use tidepool_proto::api::files::FileQuery;

use crate::admission::{Holder, find_team_of};
use crate::error::{Code, Error, Result};
use crate::gateway::{Gateway, find_header, is_same_secret};
use crate::index::Signer;
use crate::ports::find_target;
use crate::record::now_ms;
use crate::sandbox::Sandbox;

const DEFAULT_USER: &str = "user";
/// These calls do not count against a team's rate of requests.
const FOR_RUNNING_COMMANDS: [&str; 5] = [
    "/SendInput",
    "/StreamInput",
    "/CloseStdin",
    "/SendSignal",
    "/Update",
];

/// An admitted client of a running sandbox.
pub(super) struct Caller {
    pub(super) sandbox: Sandbox,
    /// The environment variables that every command of the sandbox gets.
    pub(super) env: BTreeMap<String, String>,
    pub(super) user: String,
    /// The directory of commands, and the meaning of an empty path.
    pub(super) workdir: String,
    /// The client's time limit for this call. `None` means no limit.
    pub(super) timeout_ms: Option<u64>,
}

/// The query of a download or an upload.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct FileUrl {
    pub(super) path: String,
    username: Option<String>,
    pub(super) signature: Option<String>,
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
        let signer;
        let (holder, user) = if url.signature.is_some() {
            signer = url.find_signer(gateway, parts).await?;
            (view_as_holder(&signer), url.username)
        } else {
            if query.is_some() && !headers.contains_key("X-Access-Token") {
                return Err(Code::Unauthenticated.because("missing signature query parameter"));
            }
            let (id, _) = find_target(headers).unwrap_or_default();
            (
                Holder::prove(gateway, id, headers)?,
                url.username.or_else(|| find_user(headers)),
            )
        };
        let is_charged = !FOR_RUNNING_COMMANDS.contains(&parts.uri.path());
        let sandbox = Sandbox::new(&holder.admit(gateway, is_charged).await?, holder.sandbox)?;
        let timeout_ms = find_header(headers, "Connect-Timeout-Ms").and_then(|ms| ms.parse().ok());
        let record = sandbox.wake().await?;
        Ok(Self {
            env: record.list_variables(&sandbox.id),
            sandbox,
            user: (user.or(record.user)).unwrap_or_else(|| DEFAULT_USER.into()),
            workdir: record.workdir.unwrap_or_else(|| "~".into()),
            timeout_ms: timeout_ms.filter(|ms| *ms > 0),
        })
    }
}

impl Caller {
    /// Carries out a call, and words its failure as envd does. Every route goes through this.
    pub(super) async fn serve<T, F>(self, call: impl FnOnce(Self) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (sandbox, user) = (self.sandbox.clone(), self.user.clone());
        let error = match call(self).await {
            Ok(result) => return Ok(result),
            Err(e) => e,
        };
        Err(match error.code {
            // Otherwise a sandbox that was removed meanwhile would look like a missing file.
            Code::NotFound | Code::Conflict | Code::Failed if sandbox.has_stopped().await => {
                sandbox.describe_absence(Code::NotRunning)
            }
            Code::Invalid if error.reason == Some(ErrorReason::UnknownUser) => {
                let text = format!("invalid username: '{user}': {}", error.message);
                Code::Unauthenticated.because(text)
            }
            _ => error,
        })
    }

    /// Lets a relative path begin in the user's home, as at E2B.
    pub(super) fn anchor_path(&self, path: &str) -> String {
        let path = if path.is_empty() { &self.workdir } else { path };
        match path.as_bytes() {
            [b'/', ..] | [b'~'] | [b'~', b'/', ..] => path.to_owned(),
            _ => format!("~/{path}"),
        }
    }

    /// Completes the parameters of a file request to the host: the path, and this caller's user.
    /// Like envd, the gateway works on files as root.
    pub(super) fn build_query(&self, path: &str, options: FileQuery) -> FileQuery {
        FileQuery {
            path: self.anchor_path(path),
            as_root: true,
            user: Some(self.user.clone()),
            ..options
        }
    }
}

impl FileUrl {
    /// Finds the sandbox whose token has signed this URL. Its host name may tell, but need not.
    async fn find_signer(&self, gateway: &Gateway, request: &Parts) -> Result<Signer> {
        if self
            .signature_expiration
            .is_some_and(|end| end < now_ms() / 1000)
        {
            return Err(Code::Unauthenticated.because("signature is already expired"));
        }
        let operation = if request.method == Method::POST {
            "write"
        } else {
            "read"
        };
        let sent = self.signature.as_deref().unwrap_or_default();
        let has_signed = |signer: &Signer| {
            is_same_secret(
                sent,
                &self.sign(
                    operation,
                    &view_as_holder(signer).derive_access_token(gateway),
                ),
            )
        };
        let (signers, all) = (&gateway.signers, gateway.directory());
        let signer = match find_target(&request.headers) {
            Some((id, _)) if find_team_of(id).is_none() => {
                Some((id.to_owned(), String::new())).filter(has_signed)
            }
            Some((id, _)) => signers.find(all, |s| s.0 == id && has_signed(s)).await?,
            None => signers.find(all, has_signed).await?,
        };
        signer.ok_or_else(|| Code::Unauthenticated.because("invalid signature"))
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

fn view_as_holder((sandbox, token_id): &Signer) -> Holder<'_> {
    Holder { sandbox, token_id }
}

fn find_user(headers: &HeaderMap) -> Option<String> {
    let encoded = find_header(headers, "Authorization")?.strip_prefix("Basic ")?;
    let credentials = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    Some(credentials.split(':').next()?.to_owned())
}
