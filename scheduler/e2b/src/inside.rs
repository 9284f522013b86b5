//! The part of envd that programs inside a sandbox ask: `GET localhost:49983/envs`. The host of the
//! sandbox listens there and calls [`serve_inside`], also if it runs no gateway.
//!
//! Nothing of it lies in the sandbox, so it is in no checkpoint, and each fork has its own answers.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::header::CACHE_CONTROL;
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::error::{Code, Error, Result};
use crate::gateway::find_header;
use crate::record::{Record, digest_token};

/// With [`PAUSE`], this bounds the work that a sandbox can cause its host and the store.
const MAX_CONNECTIONS: usize = 8;
const PAUSE: Duration = Duration::from_millis(20);
const CONNECTION_TIME: Duration = Duration::from_secs(30);

/// Returns whether an annotation is that of a sandbox of the gateway.
pub fn is_gateway_record(annotation: &str) -> bool {
    Record::decode(annotation).is_some()
}

/// Serves the sandbox `id` until this future is dropped. `read_annotation` gives the sandbox's
/// present annotation, or `None` if the store does not answer.
pub async fn serve_inside<R, F>(listener: TcpListener, id: String, read_annotation: R)
where
    R: Fn() -> F + Send + Sync + 'static,
    F: Future<Output = Option<String>> + Send + 'static,
{
    let (server, mut connections) = (Arc::new((id, read_annotation)), JoinSet::new());
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        if let Ok((stream, _)) = listener.accept().await {
            let served = serve_connection(stream, server.clone());
            connections.spawn(tokio::time::timeout(CONNECTION_TIME, served));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn serve_connection<R, F>(stream: TcpStream, server: Arc<(String, R)>)
where
    R: Fn() -> F + Send + Sync + 'static,
    F: Future<Output = Option<String>> + Send + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let (id, annotation) = (server.0.clone(), (server.1)());
        let (request, _) = request.into_parts();
        async move { Ok::<_, !>(answer(request, id, annotation).await.into_response()) }
    });
    let mut http = http1::Builder::new();
    // One request for each connection, so that `PAUSE` limits their rate.
    http.keep_alive(false);
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

async fn answer(
    request: Parts,
    id: String,
    annotation: impl Future<Output = Option<String>>,
) -> Result<Response> {
    match (&request.method, request.uri.path()) {
        (&Method::GET, "/envs") => {}
        (&Method::GET, "/health") => return Ok(StatusCode::NO_CONTENT.into_response()),
        (method, path) => return Err(Error::not_offered(format!("{method} {path} inside"))),
    }
    let record = annotation.await.as_deref().and_then(Record::decode);
    let record = record.ok_or_else(|| Code::Unavailable.because("the store does not answer"))?;
    let sent = find_header(&request.headers, "X-Access-Token").map(digest_token);
    if record.token_digest.is_some() && record.token_digest != sent {
        return Err(Code::Unauthenticated.because("the header X-Access-Token is missing or wrong"));
    }
    Ok((
        [(CACHE_CONTROL, "no-store")],
        Json(record.list_variables(&id)),
    )
        .into_response())
}
