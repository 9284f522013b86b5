//! Accepts the connections of the agents in one sandbox, within its limits, and gives their
//! requests to `proxy`. The host's `agent/` starts it.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::error::Refusal;
use crate::proxy::{Connection, ModelProxy};
use crate::{MAX_BODY, Peer, ProxyError, TurnKeeper, box_body};

/// Connections beyond the limit that are told so at one time. Further ones wait for their turn.
const MAX_REFUSALS: usize = 64;
/// The time in which a connection beyond the limit has to send its request.
const REFUSAL_TIME: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl<K: TurnKeeper> ModelProxy<K> {
    /// Serves connections until the returned future is dropped, which ends them.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let limit = self.limits.connections;
        let slots = Arc::new(Semaphore::new(limit));
        let (mut served, mut refused) = (JoinSet::new(), JoinSet::new());
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept(), if refused.len() < MAX_REFUSALS => accepted,
                Some(_) = served.join_next() => continue,
                Some(_) = refused.join_next() => continue,
                () = self.closing.cancelled() => break,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(e) => {
                    tracing::warn!(error = %e, "cannot accept the connection of an agent");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            if let Ok(slot) = slots.clone().try_acquire_owned() {
                let _slot = Arc::new(slot);
                let peer = Peer {
                    port: peer.port(),
                    server_port: None,
                };
                served.spawn((self.clone()).serve_connection(stream, Connection { peer, _slot }));
            } else {
                refused.spawn(refuse_connection(stream, limit));
            }
        }
        drop(listener);
        tokio::join!(served.join_all(), refused.join_all());
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream, connection: Connection) {
        let _ = stream.set_nodelay(true);
        let opening = Mutex::new(Some(self.turns.keeper.begin_call(None)));
        let service = service_fn(|mut request: Request<Incoming>| {
            opening.lock().take();
            request.extensions_mut().insert(connection.clone());
            let answered = self.answer(request.map(box_body));
            async {
                let mut response = match answered.await {
                    // The agent cannot see the host's network, so it is told the cause.
                    Err(e @ ProxyError::Unreachable(_)) => {
                        ProxyError::refuse(StatusCode::BAD_GATEWAY, e.describe()).into_response()
                    }
                    // Another error ends the connection, as it would without the proxy.
                    answered => answered,
                }?;
                // A restore would close an idle connection unseen, and its client might not notice.
                if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                Ok::<_, ProxyError>(response)
            }
        });
        let serving = http1::Builder::new()
            .preserve_header_case(true)
            .timer(TokioTimer::new())
            .header_read_timeout(self.limits.idle_time)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        if let Err(e) = serving.await {
            tracing::debug!(error = %e, "the connection of an agent ended");
        }
    }
}

async fn refuse_connection(stream: TcpStream, limit: usize) {
    let refusal = &Refusal {
        status: StatusCode::SERVICE_UNAVAILABLE,
        reason: format!(
            "this sandbox has reached the model proxy's limit of {limit} connections; close some"
        ),
    };
    let service = service_fn(|request: Request<Incoming>| async move {
        // Closing a socket with unread bytes would reset it before the client has the status.
        let mut body = Limited::new(request.into_body(), MAX_BODY);
        while let Some(Ok(_)) = body.frame().await {}
        Ok::<_, !>(refusal.to_response())
    });
    let serving = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    let _ = tokio::time::timeout(REFUSAL_TIME, serving).await;
}
