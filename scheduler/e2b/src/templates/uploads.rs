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
use crate::gateway::{Gateway, find_header, is_same_secret};
use crate::record::now_ms;
use crate::tls::OverTls;

const URL_LIFETIME_MS: u64 = 3_600_000;
const MAX_HASH: usize = 100;

#[derive(Deserialize)]
struct Signed {
    expires: u64,
    signature: String,
}

/// The routes that need a signature instead of the API key.
pub(crate) fn list_signed_routes() -> Router<Arc<Gateway>> {
    Router::new().route("/template-files/{hash}", put(upload_files))
}

fn sign_upload(gateway: &Gateway, hash: &str, expires: u64) -> String {
    gateway.derive_secret("tidepool v1 e2b upload", &format!("{expires} {hash}"))
}

pub(super) async fn offer_upload(
    State(gateway): State<Arc<Gateway>>,
    Path((_, hash)): Path<(String, String)>,
    tls: Option<Extension<OverTls>>,
    headers: HeaderMap,
) -> Result<(StatusCode, Json<Value>)> {
    if !valid_label(&hash, MAX_HASH) {
        return Err(Error::invalid(format!("{hash:?} is not a hash")));
    }
    let found = gateway.host.ask(calls::show_context(&name_context(&hash)));
    let is_present = allow(Code::NotFound, found.await)?.is_some();
    let host = find_header(&headers, "Host").ok_or_else(|| Error::invalid("Host is missing"))?;
    let own = if tls.is_some() { "https" } else { "http" };
    let scheme = find_header(&headers, "X-Forwarded-Proto").unwrap_or(own);
    let expires = now_ms() + URL_LIFETIME_MS;
    let signature = sign_upload(&gateway, &hash, expires);
    let url =
        format!("{scheme}://{host}/template-files/{hash}?expires={expires}&signature={signature}");
    let offer = json!({"present": is_present, "url": url});
    Ok((StatusCode::CREATED, Json(offer)))
}

async fn upload_files(
    State(gateway): State<Arc<Gateway>>,
    Path(hash): Path<String>,
    Query(Signed { expires, signature }): Query<Signed>,
    archive: Body,
) -> Result<StatusCode> {
    if !is_same_secret(&signature, &sign_upload(&gateway, &hash, expires)) || expires < now_ms() {
        return Err(Code::Unauthenticated.because("the signature is wrong or has expired"));
    }
    let call = calls::upload_context(&name_context(&hash));
    let content = archive.into_data_stream().map_err(std::io::Error::other);
    gateway.host.0.upload(&call, content).await?;
    Ok(StatusCode::OK)
}
