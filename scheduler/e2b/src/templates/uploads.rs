//! The files of `COPY` steps. The SDKs ask for a URL, and send a tar there without their key.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::put;
use axum::{Extension, Json, Router};
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::ids::valid_label;

use super::steps::name_context;
use crate::error::{Code, Error, Result, allow};
use crate::gateway::{Credential, Gateway, find_header, is_same_secret};
use crate::record::now_ms;
use crate::tls::OverTls;

const URL_LIFETIME_MS: u64 = 3_600_000;
const MAX_HASH: usize = 100;

#[derive(Deserialize)]
struct Signed {
    expires: u64,
    signature: String,
    team: Option<String>,
    #[serde(default)]
    token: String,
}

/// The routes that need a signature instead of the API key.
pub(crate) fn list_signed_routes() -> Router<Arc<Gateway>> {
    Router::new().route("/template-files/{hash}", put(upload_files))
}

/// `member` is a team and the id of its token.
fn sign_upload(
    gateway: &Gateway,
    member: Option<(&str, &str)>,
    hash: &str,
    expires: u64,
) -> String {
    let (team, token_id) = member.unzip();
    let mut text = format!("{expires} {hash}");
    text.extend(token_id.map(|id| format!(" {id}")));
    gateway.derive_secret_of(team, "tidepool v1 e2b upload", &text)
}

pub(super) async fn offer_upload(
    Extension(gateway): Extension<Arc<Gateway>>,
    Path((_, hash)): Path<(String, String)>,
    tls: Option<Extension<OverTls>>,
    headers: HeaderMap,
) -> Result<(StatusCode, Json<Value>)> {
    gateway.check_right_to_write()?;
    if !valid_label(&hash, MAX_HASH) {
        return Err(Error::invalid(format!("{hash:?} is not a hash")));
    }
    let found = gateway.host.ask(calls::show_context(&name_context(&hash)));
    let is_present = allow(Code::NotFound, found.await)?.is_some();
    let host = find_header(&headers, "Host").ok_or_else(|| Error::invalid("Host is missing"))?;
    let own = if tls.is_some() { "https" } else { "http" };
    let scheme = find_header(&headers, "X-Forwarded-Proto").unwrap_or(own);
    let expires = now_ms() + URL_LIFETIME_MS;
    let member = gateway.team().map(|team| (team, gateway.token_id()));
    let signature = sign_upload(&gateway, member, &hash, expires);
    let mut url =
        format!("{scheme}://{host}/template-files/{hash}?expires={expires}&signature={signature}");
    url.extend(member.map(|(team, id)| format!("&team={team}&token={id}")));
    let offer = json!({"present": is_present, "url": url});
    Ok((StatusCode::CREATED, Json(offer)))
}

async fn upload_files(
    State(mut gateway): State<Arc<Gateway>>,
    Path(hash): Path<String>,
    Query(Signed {
        expires,
        signature,
        team,
        token,
    }): Query<Signed>,
    archive: Body,
) -> Result<StatusCode> {
    let member = team.as_deref().map(|team| (team, token.as_str()));
    if !is_same_secret(&signature, &sign_upload(&gateway, member, &hash, expires))
        || expires < now_ms()
    {
        return Err(Code::Unauthenticated.because("the signature is wrong or has expired"));
    }
    if team.is_some() {
        gateway = gateway
            .admit(Credential::Proven {
                id: token,
                is_charged: true,
            })
            .await?;
    }
    let call = calls::upload_context(&name_context(&hash));
    let content = archive.into_data_stream().map_err(std::io::Error::other);
    gateway.host.0.upload(&call, content).await?;
    Ok(StatusCode::OK)
}
