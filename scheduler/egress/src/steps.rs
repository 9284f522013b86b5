//! Hands a request for an agent's next step to the model proxy, which ends a turn with it.
//! `exchange` is the only caller. See `docs/design/109-model-servers.md`.
//!
//! A step never meets the ledger: a capture waits for writes, and the answer waits for the capture.

use std::io;
use std::sync::Arc;

use futures::stream;
use http::{HeaderValue, Request, Response, Version, header};
use http_body_util::{BodyExt, StreamBody};
use tidepool_model_proxy::{Body, Interceptor, ModelCall, Outcome, Peer, ProxyError, SendRequest};

use crate::head::Spelling;
use crate::proxy::EgressProxy;
use crate::server::{ClientEnd, Interims};
use crate::target::Destination;
use crate::upstream::{Failure, Sender};

/// Returns the request if it turns out to be no step.
pub(crate) async fn pass_step(
    interceptor: &dyn Interceptor,
    sender: Sender,
    client_port: u16,
    request: Request<Body>,
) -> io::Result<Outcome> {
    let version = request.version();
    let client_end = request.extensions().get::<ClientEnd>().cloned();
    let client_end = client_end.unwrap_or_default();
    let call = ModelCall {
        request,
        server: sender.to.to_string(),
        peer: Peer {
            port: client_port,
            server_port: Some(sender.to.address.port()),
        },
        send: prepare_sending(sender),
        unread: interceptor.begin_unread_call(),
    };
    let outcome = tokio::select! {
        biased;
        outcome = interceptor.intercept(call) => outcome.map_err(io::Error::other)?,
        () = client_end.0.cancelled() => return Err(io::ErrorKind::UnexpectedEof.into()),
    };
    Ok(match outcome {
        Outcome::Answered(response) => {
            let response = frame_anew(response, version);
            Outcome::Answered(response.map(|body| end_with_client(body, client_end)))
        }
        no_step => no_step,
    })
}

/// Tells the user of traffic to a model server that may hide steps.
pub(crate) async fn note_unrecognized(proxy: &EgressProxy, to: &Destination, what: &str) {
    if let Some(interceptor) = &proxy.interceptor
        && proxy.is_model_server(to).await
    {
        interceptor.count_unrecognized(&format!("{to}{what}"));
    }
}

fn prepare_sending(sender: Sender) -> SendRequest {
    Box::new(move |mut request| {
        // The answer is read to its end and journaled, even if the client has gone.
        request.extensions_mut().remove::<ClientEnd>();
        request.extensions_mut().remove::<Interims>();
        Box::pin(async move {
            // The call may outlive the instance, and must keep nothing of it.
            let proxy = Arc::downgrade(&sender.proxy);
            match sender.send(request).await {
                Ok(response) => Ok(response),
                Err(Failure::Broken(e)) => Err(ProxyError::Broken(Arc::new(e))),
                Err(Failure::Refused(refusal)) => {
                    proxy
                        .upgrade()
                        .inspect(|proxy| proxy.note_refusal(&refusal));
                    Ok(refusal.into_response())
                }
            }
        })
    })
}

/// Keep-alives change the length of a body, and a replay has no framing at all.
fn frame_anew(mut response: Response<Body>, client: Version) -> Response<Body> {
    response.extensions_mut().remove::<Spelling>();
    *response.version_mut() = Version::HTTP_11;
    let headers = response.headers_mut();
    // A restore would close an idle connection unseen, and its client might not notice.
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    if headers.remove(header::TRANSFER_ENCODING).is_some() {
        headers.remove(header::CONTENT_LENGTH);
    }
    if client == Version::HTTP_11 && !headers.contains_key(header::CONTENT_LENGTH) {
        let chunked = HeaderValue::from_static("chunked");
        headers.insert(header::TRANSFER_ENCODING, chunked);
    }
    response
}

/// Drops a body once its client has hung up, so that the client's retry gets the same answer.
fn end_with_client(body: Body, client_end: ClientEnd) -> Body {
    let frames = stream::try_unfold((body, client_end), |(mut body, client_end)| async move {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame.transpose()?,
            () = client_end.0.cancelled() => return Err(io::ErrorKind::UnexpectedEof.into()),
        };
        io::Result::Ok(frame.map(|frame| (frame, (body, client_end))))
    });
    StreamBody::new(frames).boxed_unsync()
}
