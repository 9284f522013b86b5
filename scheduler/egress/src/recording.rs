//! Records the response to a write while it passes. A client gets the status only after its commit,
//! and the end of the body only after the commit of the whole response.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, Response, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tidepool_basics::tasks;
use tidepool_model_proxy::Body;
use tidepool_proto::api::egress::WriteState;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::ledger::{Ledger, UnderWay};
use crate::message::{Attachment, MAX_KEPT_BYTES, StoredMessage};
use crate::refusal::build_body;

/// A response that is complete so soon needs one commit, not two.
const PROMPT_TIME: Duration = Duration::from_millis(200);
/// A response is read for so long after its client has gone.
pub(crate) const BODY_TIME: Duration = Duration::from_secs(30);
/// The time in which the bytes before a failure reach the client.
const FLUSH_TIME: Duration = Duration::from_millis(50);

type Part = io::Result<Frame<Bytes>>;

struct Recording {
    ledger: Arc<Ledger>,
    number: u64,
    headers: HeaderMap,
    body: Body,
    /// `None` once the body is too long or broken.
    kept: Option<Vec<u8>>,
    has_ended: bool,
}

/// Commits the status of a response, and returns the same response.
pub(crate) async fn record_response(
    ledger: &Arc<Ledger>,
    number: u64,
    response: Response<Body>,
    under_way: UnderWay,
) -> io::Result<Response<Body>> {
    let ((head, body), mut start) = (response.into_parts(), Vec::new());
    let mut recording = Recording {
        ledger: ledger.clone(),
        number,
        headers: head.headers.clone(),
        body,
        kept: Some(Vec::new()),
        has_ended: false,
    };
    let read_start = async {
        while recording.kept.is_some() && !recording.has_ended {
            start.extend(recording.read_part().await);
        }
    };
    let _ = timeout(PROMPT_TIME, read_start).await;
    let (attachment, status) = (recording.encode_response(), head.status.as_u16());
    let answered = ledger.update(number, &attachment, |entry| {
        (entry.info.state, entry.info.status) = (WriteState::Answered, Some(status));
        entry.has_response = !attachment.is_empty();
    });
    answered.await?;
    let has_only_data = start.iter().flatten().all(Frame::is_data);
    if let Some(whole) = recording
        .kept
        .take_if(|_| recording.has_ended && has_only_data)
    {
        return Ok(Response::from_parts(head, build_body(whole)));
    }
    let (client, mut parts) = mpsc::channel(1);
    tasks::spawn(async move {
        recording.pass_rest(client).await;
        drop(under_way);
    });
    let rest = stream::poll_fn(move |context| parts.poll_recv(context));
    let parts = stream::iter(start).chain(rest).then(|part| async {
        if part.is_err() {
            sleep(FLUSH_TIME).await;
        }
        part
    });
    let body = StreamBody::new(parts).boxed_unsync();
    Ok(Response::from_parts(head, body))
}

impl Recording {
    async fn read_part(&mut self) -> Option<Part> {
        let part = self.body.frame().await;
        match &part {
            Some(Ok(frame)) if frame.is_data() => {
                let length = self.find_length();
                if let Some((kept, data)) = self.kept.as_mut().zip(frame.data_ref()) {
                    kept.extend_from_slice(data);
                    // The client takes the last byte of a known length for the end.
                    self.has_ended = Some(kept.len()) == length;
                }
                self.kept.take_if(|kept| kept.len() > MAX_KEPT_BYTES);
            }
            Some(Err(_)) => (self.kept, self.has_ended) = (None, true),
            Some(Ok(_)) | None => self.has_ended = true,
        }
        part
    }

    fn find_length(&self) -> Option<usize> {
        let is_chunked = self.headers.contains_key(header::TRANSFER_ENCODING);
        let length = self.headers.get(header::CONTENT_LENGTH);
        length.filter(|_| !is_chunked)?.to_str().ok()?.parse().ok()
    }

    /// Returns no bytes unless the response is whole and short enough.
    fn encode_response(&self) -> Vec<u8> {
        let whole = self.kept.as_ref().filter(|_| self.has_ended);
        let message = whole.map(|body| StoredMessage::new(&self.headers, body));
        let encoded = message.map(|message| Attachment::Response(message).encode());
        (encoded.filter(|bytes| bytes.len() <= MAX_KEPT_BYTES)).unwrap_or_default()
    }

    async fn pass_rest(mut self, client: mpsc::Sender<Part>) {
        let pass = async {
            while !self.has_ended {
                let part = self.read_part().await;
                self.commit_response().await;
                let Some(part) = part else { return };
                if client.send(part).await.is_err() && self.kept.is_none() {
                    return;
                }
            }
        };
        let give_up = async {
            client.closed().await;
            sleep(BODY_TIME).await;
        };
        tokio::select! {
            () = pass => {}
            () = give_up => {}
        }
    }

    /// After a failure the entry keeps its status, so that an equal write is refused.
    async fn commit_response(&mut self) {
        let attachment = self.encode_response();
        if attachment.is_empty() {
            return;
        }
        let saved = (self.ledger).update(self.number, &attachment, |e| e.has_response = true);
        if let Err(error) = saved.await {
            tracing::warn!(%error, write = self.number, "cannot record the response to a write");
        }
    }
}
