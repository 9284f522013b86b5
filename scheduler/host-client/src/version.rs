//! The check that a host is new enough for this client. See `docs/design/95-api-document.md`.

use futures::FutureExt;
use http_body_util::Empty;
use hyper::HeaderMap;
use serde::Deserialize;
use tidepool_proto::ErrorKind;
use tidepool_proto::release::{Release, VERSION_HEADER};

use crate::call::{Call, Route};
use crate::connection::{Connection, box_body};
use crate::error::{ClientError, Result};
use crate::response::{check_status, read_text};

#[derive(Deserialize)]
struct Document {
    info: Info,
}

#[derive(Deserialize)]
struct Info {
    version: String,
}

/// Asks the host for its version, and returns a connection that is free for the next request.
pub(crate) async fn connect_and_check<F: Future<Output = Result<Connection>>>(
    connect: impl Fn() -> F,
    headers: &HeaderMap,
) -> Result<Connection> {
    // A proxy may close the connection after each response.
    let reuse = |mut host: Connection| {
        let another = connect();
        async move {
            let is_free = host.wait_until_free().await;
            if is_free { Ok(host) } else { another.await }
        }
    };
    let mut host = connect().await?;
    let mut version = ask(&mut host, headers, read_header()).await?.flatten();
    if version.is_none() {
        host = reuse(host).await?;
        // A host of 0.8 sends no such header, and does not show its status to a team.
        let call = Route::get_target("/v1/openapi.json").document::<Document>();
        version = ask(&mut host, headers, call).await?.map(|d| d.info.version);
    }
    let version = version.unwrap_or_else(|| "an older release".into());
    match Release::parse(&version) {
        Some(release) if !release.is_too_old() => reuse(host).await,
        _ => Err(ClientError::OldHost(version)),
    }
}

/// This request needs no credentials, does not ask the store, and counts against no quota.
fn read_header() -> Call<Option<String>> {
    Route::get_target("/healthz").read_by(|response, _| {
        let version = response.headers().get(VERSION_HEADER);
        let version = version.map(|v| String::from_utf8_lossy(v.as_bytes()).into_owned());
        async move { read_text(response).await.map(|_| version) }.boxed()
    })
}

/// Returns `None` if the host lacks the route.
async fn ask<T>(host: &mut Connection, headers: &HeaderMap, call: Call<T>) -> Result<Option<T>> {
    host.headers = headers.clone();
    let request = call.route.build_request(box_body(Empty::new()))?;
    let response = host.exchange(request).await?;
    match check_status(response).await {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        response => Ok(Some(call.read_result(response?, &mut |_| {}).await?)),
    }
}
