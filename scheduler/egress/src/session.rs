//! One HTTP/1 connection of a sandbox: reads its requests, and writes the responses of `exchange`.

use std::io;
use std::pin::pin;

use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header, response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame};
use tidepool_model_proxy::Body;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::exchange::{Client, Exchanges};
use crate::head::{Framing, Spelling, encode_response, frame_response, keeps_alive, parse_request};
use crate::message::OVERRIDES;
use crate::refusal::{Refusal, build_body};
use crate::rules::FRAMING_HEADERS;
use crate::server::{ClientEnd, Duplex, Interims, Server, UPLOAD_TIME};
use crate::target::Destination;
use crate::wire::{Reader, Rest, describe_malformed, is_malformed, write_message};

const MAX_QUEUED_INTERIMS: usize = 16;
const MAX_QUEUED_FRAMES: usize = 4;

/// The use of a connection after a response.
enum Sequel {
    Request,
    Close,
    OtherProtocol(Server),
}

/// `None` is the regular end of a body.
type Frames = mpsc::Sender<Option<Frame<Bytes>>>;

pub(crate) async fn serve_http(
    client: &Client,
    stream: impl Duplex,
    tls: Option<Destination>,
) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let (mut reader, mut exchanges) = (Reader::new(reader), Exchanges::new(client, tls));
    loop {
        let has_request = tokio::select! {
            biased;
            has_request = reader.wait_for_message() => has_request?,
            () = exchanges.wait_for_hang_up() => false,
        };
        if !has_request {
            return writer.shutdown().await;
        }
        let read = reader.read_head().await;
        let (head, framing) = match read.and_then(|l| parse_request(&l).map_err(describe_malformed))
        {
            Err(e) if is_malformed(&e) => {
                let refusal = refuse_malformed(client, &e);
                client.proxy.note_refusal(&refusal);
                write_response(&mut writer, &Method::GET, false, refusal.into_response()).await?;
                let _ = timeout(UPLOAD_TIME, reader.discard_rest()).await;
                return Ok(());
            }
            parsed => parsed?,
        };
        let ((frames, body), client_end) = (open_body(), ClientEnd::default());
        let mut request = Request::from_parts(head, body);
        request.extensions_mut().insert(client_end.clone());
        let responding = respond(&mut exchanges, request, &mut writer);
        let upload = (framing, frames, client_end);
        match read_beside(client, &mut reader, upload, responding).await? {
            Sequel::Request => {}
            Sequel::Close => return Ok(()),
            Sequel::OtherProtocol(server) => return join(&mut reader, &mut writer, server).await,
        }
    }
}

fn refuse_malformed(client: &Client, cause: &io::Error) -> Refusal {
    Refusal::malformed(format!(
        "not sent: a request to {} has {cause}, so a server might read it otherwise than the rules",
        client.address
    ))
}

/// A body whose sender is dropped before its end is broken.
fn open_body() -> (Frames, Body) {
    let (frames, receiver): (Frames, _) = mpsc::channel(MAX_QUEUED_FRAMES);
    let body = stream::try_unfold(receiver, |mut receiver| async move {
        let next = receiver.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        io::Result::Ok(next.map(|frame| (frame, receiver)))
    });
    (frames, StreamBody::new(body).boxed_unsync())
}

/// Reads the whole body even if nobody takes it: many clients read no response before that.
async fn read_body(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    framing: Framing,
    frames: Frames,
) -> io::Result<()> {
    let mut rest = Rest::from(framing);
    while let Some(mut frame) = reader.read_frame(&mut rest).await? {
        // Some servers merge trailers into the headers, which the rules have judged already.
        if let Some(trailers) = frame.trailers_mut() {
            for name in FRAMING_HEADERS.iter().chain(&OVERRIDES) {
                trailers.remove(*name);
            }
        }
        let _ = frames.send(Some(frame)).await;
    }
    let _ = frames.send(None).await;
    Ok(())
}

/// Reads the body of a request while its response is obtained and written.
async fn read_beside(
    client: &Client,
    reader: &mut Reader<impl AsyncRead + Unpin>,
    (framing, frames, client_end): (Framing, Frames, ClientEnd),
    responding: impl Future<Output = io::Result<Sequel>>,
) -> io::Result<Sequel> {
    let mut responding = pin!(responding);
    {
        let mut reading = pin!(read_body(reader, framing, frames));
        tokio::select! {
            biased;
            read = &mut reading => match read {
                Err(e) if is_malformed(&e) => return Err(refuse_malformed(client, &e).into()),
                read => read?,
            },
            sequel = &mut responding => {
                let sequel = sequel?;
                return timeout(UPLOAD_TIME, reading).await?.map(|()| sequel);
            }
        }
    }
    tokio::select! {
        biased;
        sequel = &mut responding => return sequel,
        has_more = reader.wait_for_bytes() => if !has_more? {
            client_end.0.cancel();
        },
    }
    responding.await
}

async fn respond(
    exchanges: &mut Exchanges<'_>,
    mut request: Request<Body>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Sequel> {
    let (method, version) = (request.method().clone(), request.version());
    let mut is_kept = keeps_alive(version, request.headers());
    let expects = request.headers().contains_key(header::EXPECT);
    let (sender, mut interims) = mpsc::channel(MAX_QUEUED_INTERIMS);
    if version == Version::HTTP_11 {
        request.extensions_mut().insert(Interims(sender));
    }
    let (client, tls) = (exchanges.client, exchanges.tls.clone());
    let (mut passing, mut passed) = (pin!(exchanges.pass_request(request)), None);
    let mut has_continued = false;
    let mut response = loop {
        let interim: response::Parts = match (interims.try_recv(), passed.take()) {
            (Err(_), Some(response)) => break response,
            (Ok(interim), response) => {
                passed = response;
                interim
            }
            (Err(_), None) => tokio::select! {
                Some(interim) = interims.recv() => interim,
                response = &mut passing => {
                    passed = Some(response?);
                    continue;
                }
            },
        };
        // For a write, both the proxy and the server ask for the body.
        if interim.status != StatusCode::CONTINUE || !std::mem::replace(&mut has_continued, true) {
            let head = encode_response(&client.mask_interim(tls.as_ref(), interim).await?);
            write_message(writer, head, Framing::Length(0), build_body("")).await?;
        }
    };
    // After the proxy's own response, such a client may or may not send its body.
    is_kept &= !expects || has_continued || response.extensions().get::<Spelling>().is_some();
    let server = response.extensions_mut().remove::<Server>();
    let switched = server.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);
    let sequel = write_response(writer, &method, is_kept || switched.is_some(), response).await?;
    Ok(switched.map_or(sequel, Sequel::OtherProtocol))
}

async fn write_response(
    writer: &mut (impl AsyncWrite + Unpin),
    method: &Method,
    is_kept: bool,
    response: Response<Body>,
) -> io::Result<Sequel> {
    let (mut head, body) = response.into_parts();
    if head.extensions.get::<Spelling>().is_none() {
        if frame_response(method, &head) == Framing::UntilClose
            && let Some(length) = body.size_hint().exact()
        {
            head.headers.insert(header::CONTENT_LENGTH, length.into());
        }
        if !is_kept {
            let close = HeaderValue::from_static("close");
            head.headers.insert(header::CONNECTION, close);
        }
    }
    let framing = frame_response(method, &head);
    write_message(writer, encode_response(&head), framing, body).await?;
    let goes_on = head.status == StatusCode::SWITCHING_PROTOCOLS
        || framing != Framing::UntilClose && keeps_alive(head.version, &head.headers);
    if is_kept && goes_on {
        return Ok(Sequel::Request);
    }
    writer.shutdown().await.map(|()| Sequel::Close)
}

/// Passes bytes both ways after an upgrade.
async fn join(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    server: Server,
) -> io::Result<()> {
    let (frames, there) = open_body();
    let back = server.join(there).ok_or(io::ErrorKind::NotConnected)?;
    let pass_back = async {
        write_message(writer, Vec::new(), Framing::UntilClose, back).await?;
        writer.shutdown().await
    };
    tokio::try_join!(read_body(reader, Framing::UntilClose, frames), pass_back).map(drop)
}
