//! The steps of one write: connect, commit the intent, send, commit the response, deliver it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, request};
use http_body_util::BodyExt;
use tidepool_basics::tasks;
use tidepool_model_proxy::{Body, Contact};
use tidepool_proto::api::egress::{Resolution, WriteInfo, WriteState};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::book::Admission;
use crate::entry::{Dispute, Entry};
use crate::fingerprint::{Content, compute_fingerprint, hash_credentials};
use crate::ledger::{Ticket, UnderWay};
use crate::message::{Attachment, MAX_KEPT_BYTES, StoredMessage, is_plain};
use crate::proxy::EgressProxy;
use crate::recording::{BODY_TIME, record_response};
use crate::refusal::{EFFECT, Refusal, build_body, build_response};
use crate::rules::{Repeatable, Treatment};
use crate::summary::summarize_write;
use crate::target::Destination;
use crate::upstream::{complete_headers, connect_http, mask_response};

const RESPONSE_TIME: Duration = Duration::from_secs(900);
const FIRST_POLL: Duration = Duration::from_millis(5);
const LONGEST_POLL: Duration = Duration::from_secs(1);
/// A client may leave the closing alert of TLS unread.
const CLOSING_BYTES: u64 = 32;

pub(crate) struct Write {
    pub(crate) to: Destination,
    pub(crate) is_tls: bool,
    pub(crate) head: request::Parts,
    pub(crate) body: Bytes,
}

/// Returns whether a write leaves without an entry, since the policy calls it safe to repeat.
pub(crate) fn is_repeatable(proxy: &EgressProxy, to: &Destination, head: &request::Parts) -> bool {
    let (is_post, path) = (head.method == Method::POST, head.uri.path());
    let found = proxy.rules().find_repeatable(to, is_post, path);
    match found.filter(|_| is_plain(head)) {
        Some(Repeatable::ModelCall) => true,
        Some(Repeatable::Write) => proxy.treatment() == Treatment::Record,
        None => false,
    }
}

/// Sends, defers, replays or refuses the write of the client at `client_port`.
pub(crate) async fn pass_write(
    proxy: &Arc<EgressProxy>,
    write: Write,
    client_port: u16,
) -> Result<Response<Body>, Refusal> {
    let (treatment, Write { to, head, .. }) = (proxy.treatment(), &write);
    if treatment == Treatment::Reject {
        let (method, path) = (&head.method, head.uri.path());
        let text = format!(
            "not sent: the sandbox may send no writes, such as {method} {to}{path:.80}; see \
             `tidepool egress show` and `tidepool transaction show`, or name a harmless POST with \
             --read"
        );
        return Err(Refusal::of_write("rejected", text));
    }
    let was_deferred = treatment == Treatment::Defer;
    let queued = if was_deferred {
        encode_request(&write)?
    } else {
        Vec::new()
    };
    let credentials = hash_credentials(head);
    let new = Entry {
        info: WriteInfo {
            method: format!("{:.24}", head.method.as_str()),
            host: to.host(),
            port: to.address.port(),
            path: format!("{:.256}", head.uri.path()),
            summary: summarize_write(head, &write.body),
            state: if was_deferred {
                WriteState::Deferred
            } else {
                WriteState::Unknown
            },
            ..proxy.keeper.describe_moment()
        },
        fingerprint: compute_fingerprint(to, head, &write.body),
        content: Some(Content::new(to, head, &write.body)),
        credentials: credentials.clone(),
        was_deferred,
        ..Entry::default()
    };
    let ports = (to.address.port(), client_port);
    let (admission, ticket) = proxy
        .ledger
        .admit(new, || proxy.treatment() == treatment)
        .await?;
    let (proxy, under_way) = (proxy.clone(), proxy.ledger.note_under_way());
    // In a task, so that the response is recorded even if the client has gone.
    let finished = tasks::spawn(async move {
        let response = match admission {
            Admission::Replay(entry) => replay(&proxy, &entry, &credentials).await?,
            Admission::New(entry) if was_deferred => {
                proxy.ledger.commit_intent(&entry, &queued).await?;
                build_receipt(&entry)
            }
            Admission::New(entry) => send_once(&proxy, &entry, write, under_way).await?,
        };
        proxy.ledger.begin_delivery().await;
        Ok(watch_delivery(proxy, response, ticket, ports))
    });
    finished
        .await
        .map_err(|e| Refusal::of_write("unknown", format!("a write was cut short: {e}")))?
}

fn encode_request(write: &Write) -> Result<Vec<u8>, Refusal> {
    let encoded = (write.body.len() <= MAX_KEPT_BYTES).then(|| {
        let request = Attachment::Request {
            to: write.to.clone(),
            is_tls: write.is_tls,
            target: write.head.uri.to_string(),
            message: StoredMessage::new(&write.head.headers, &write.body),
        };
        request.encode()
    });
    encoded
        .filter(|bytes| bytes.len() <= MAX_KEPT_BYTES)
        .ok_or_else(|| {
            Refusal::of_write(
                "limit",
                format!("not sent: a deferred write has at most {MAX_KEPT_BYTES} bytes"),
            )
        })
}

/// The text has no number, so that a rerun prints the same.
fn build_receipt(entry: &Entry) -> Response<Body> {
    let text = "{\"tidepool\":\"deferred until the commit of the transaction\"}\n";
    let mut response = build_response(
        StatusCode::ACCEPTED,
        "deferred",
        "application/json",
        text.into(),
    );
    response
        .headers_mut()
        .insert("tidepool-write", entry.info.number.into());
    response
}

async fn read_attachment(proxy: &EgressProxy, entry: &Entry) -> io::Result<Attachment> {
    let bytes = proxy.keeper.read_attachment(entry.info.number).await?;
    postcard::from_bytes_exact(&bytes).map_err(io::Error::other)
}

async fn replay(
    proxy: &EgressProxy,
    entry: &Entry,
    credentials: &str,
) -> Result<Response<Body>, Refusal> {
    let info = &entry.info;
    let mut response = match read_attachment(proxy, entry).await {
        Ok(Attachment::Request { .. }) => build_receipt(entry),
        Ok(Attachment::Response(message)) => {
            let headers = message.list_headers();
            let mut response = Response::new(build_body(message.body));
            *response.headers_mut() = headers;
            *response.status_mut() = info
                .status
                .and_then(|s| s.try_into().ok())
                .unwrap_or_default();
            response
        }
        Err(e) => {
            proxy.ledger.mark_unseen(info.number);
            return Err(Refusal::failed(format!(
                "cannot read the response to {info}: {e}"
            )));
        }
    };
    response
        .headers_mut()
        .insert(EFFECT, HeaderValue::from_static("replayed"));
    let mut text = format!("{info} was not sent again, and got its recorded response");
    if !entry.credentials.is_empty() && entry.credentials != credentials {
        text += "; it had other credentials or cookies, so if this write is for another user, \
                 send it again";
    }
    if let Some(later) = proxy.ledger.find_overwrite(info.number) {
        text += &format!("; write {later} has changed that path since, and is not repeated yet");
    }
    proxy.ledger.notes.add("replayed", &text);
    Ok(response)
}

/// Takes a new connection: a server may close an idle one just then, which would leave a doubt.
async fn send_once(
    proxy: &EgressProxy,
    entry: &Entry,
    mut write: Write,
    under_way: UnderWay,
) -> Result<Response<Body>, Refusal> {
    let (ledger, info) = (&proxy.ledger, &entry.info);
    let prepared = tokio::try_join!(
        complete_headers(proxy, &write.to, write.is_tls, &mut write.head.headers),
        connect_http(proxy, &write.to, write.is_tls, write.head.extensions.get()),
    );
    let (masks, server) = prepared.inspect_err(|_| {
        ledger.edit_in_memory(info.number, |entry| entry.info.state = WriteState::NotSent);
    })?;
    ledger.commit_intent(entry, &[]).await?;
    if server.has_hung_up() {
        let _ = ledger.drop_write(info.number).await;
        return Err(Refusal::failed(format!(
            "not sent: the server hung up before {info}"
        )));
    }
    let watch = proxy.watch_server(&write.to).await;
    let request = Request::from_parts(write.head, build_body(write.body));
    let response = match timeout(RESPONSE_TIME, server.send_request(request)).await {
        Ok(Ok(response)) => response,
        Ok(Err(e)) => return Err(describe_doubt(info, e)),
        Err(e) => return Err(describe_doubt(info, e)),
    };
    watch(Contact::Answered);
    let status = response.status().as_u16();
    let doubt = |e| describe_doubt(info, format!("cannot record its status {status}: {e}"));
    if let Some(response) = mask_response(response, &masks) {
        let recorded = record_response(ledger, info.number, response, under_way);
        return recorded.await.map_err(doubt);
    }
    let answered = ledger.update(info.number, &[], |Entry { info, .. }| {
        (info.state, info.status) = (WriteState::Answered, Some(status));
    });
    answered.await.map_err(doubt)?;
    let text =
        format!("{info} got status {status}, with a compressed body that could hide a secret");
    Ok(Refusal::of_write("answered", text).into_response())
}

fn describe_doubt(info: &WriteInfo, cause: impl std::fmt::Display) -> Refusal {
    Refusal::of_write(
        "unknown",
        format!(
            "the outcome of {info} is unknown: {cause}; an equal write is refused until \
             `tidepool write resolve` decides"
        ),
    )
}

/// Keeps the entry open until the client has read the response: no checkpoint has a socket's bytes.
fn watch_delivery(
    proxy: Arc<EgressProxy>,
    response: Response<Body>,
    ticket: Ticket,
    ports: (u16, u16),
) -> Response<Body> {
    run_after_delivery(proxy.clone(), response, ports, async move {
        // Only a daemon that adopts the instance needs this. Without it, the entry is unseen there.
        let epoch = proxy.keeper.epoch();
        proxy
            .ledger
            .edit_in_memory(ticket.number, |entry| entry.delivered_in = epoch);
        let number = ticket.number;
        drop(ticket);
        let _ = proxy.ledger.update(number, &[], |_| ()).await;
    })
}

/// Returns the same response, and runs `then` once its client has read it or has gone.
pub(crate) fn run_after_delivery(
    proxy: Arc<EgressProxy>,
    response: Response<Body>,
    (server, client): (u16, u16),
    then: impl Future<Output = ()> + Send + 'static,
) -> Response<Body> {
    let passed = CancellationToken::new();
    let on_drop = passed.clone().drop_guard();
    tasks::spawn(async move {
        passed.cancelled().await;
        let mut pause = FIRST_POLL;
        // The last part may not be in the socket yet.
        sleep(pause).await;
        while proxy.keeper.count_unread_bytes(server, client).await > CLOSING_BYTES {
            pause = LONGEST_POLL.min(pause * 2);
            sleep(pause).await;
        }
        then.await;
    });
    let hold = move |e| {
        let _ = &on_drop;
        e
    };
    response.map(|body| body.map_err(hold).boxed_unsync())
}

/// Sends the deferred writes from the number `first` on, in order. Stops at a failure.
pub async fn send_deferred(proxy: &EgressProxy, first: u64) -> io::Result<()> {
    for mut entry in proxy
        .ledger
        .list_entries()
        .into_iter()
        .filter(|e| e.info.number >= first)
    {
        let is_repeated =
            entry.has_failed_commit() && entry.info.resolution == Some(Resolution::Repeat);
        if entry.info.state == WriteState::Deferred || is_repeated {
            let sent = send_queued(proxy, &entry).await;
            entry.info = sent.map_err(|e| io::Error::other(format!("{}: {e}", entry.info)))?;
        }
        let info = &entry.info;
        if entry.has_failed_commit() && info.resolution.is_none() {
            let outcome = info.status.map_or("has an unknown outcome".into(), |s| {
                format!("got status {s}")
            });
            let dispute = Dispute {
                reason: "a commit has stopped at it".into(),
                ..Dispute::default()
            };
            let note = |entry: &mut Entry| entry.dispute = Some(dispute.clone());
            proxy.ledger.update(info.number, &[], note).await?;
            return Err(io::Error::other(format!(
                "{info} {outcome}; decide with `tidepool write resolve`"
            )));
        }
    }
    Ok(())
}

async fn send_queued(proxy: &EgressProxy, entry: &Entry) -> io::Result<WriteInfo> {
    let Attachment::Request {
        to,
        is_tls,
        target,
        message,
    } = read_attachment(proxy, entry).await?
    else {
        return Err(io::Error::other("its request is not stored"));
    };
    let mut headers = message.list_headers();
    complete_headers(proxy, &to, is_tls, &mut headers)
        .await
        .map_err(io::Error::other)?;
    let request = Request::builder().method(&*entry.info.method).uri(target);
    let mut request = request
        .body(build_body(message.body))
        .map_err(io::Error::other)?;
    *request.headers_mut() = headers;
    let server = connect_http(proxy, &to, is_tls, None)
        .await
        .map_err(io::Error::other)?;
    let set_state = |state, status| {
        proxy.ledger.update(entry.info.number, &[], move |entry| {
            (entry.info.state, entry.info.status) = (state, status);
            (entry.info.resolution, entry.dispute) = (None, None);
        })
    };
    let _under_way = proxy.ledger.note_under_way();
    let intent = set_state(WriteState::Unknown, None).await?;
    if !proxy.keeper.has_lease() {
        return Ok(intent);
    }
    let Ok(Ok(response)) = timeout(RESPONSE_TIME, server.send_request(request)).await else {
        return Ok(intent);
    };
    let status = response.status().as_u16();
    // A server may give up its work if the client hangs up early.
    let mut body = response.into_body();
    let _ = timeout(BODY_TIME, async {
        while let Some(Ok(_)) = body.frame().await {}
    })
    .await;
    set_state(WriteState::Answered, Some(status)).await
}
