//! A small client of the daemon's API: one request at a time over its unix socket. `api-bench` and
//! the recovery fuzzer use it instead of the command line.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::api::{ApiError, Event, ExecEvent, ExecRequest, TurnInfo};
use tidepool_proto::turn::ExitStatus;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Far more than any answer takes; only to end a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);
/// How long to wait for further lines that the daemon has already sent.
const IN_FLIGHT: Duration = Duration::from_millis(2);

/// A client of one daemon.
pub struct Api {
    socket: PathBuf,
    runtime: Runtime,
}

/// The answer to an exec.
#[derive(Clone, Debug)]
pub struct ExecAnswer {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub status: ExitStatus,
    pub replayed: bool,
    pub turn: Box<TurnInfo>,
}

/// A step that a long request reported as its progress, such as "fetching files".
#[derive(Clone, Debug)]
pub struct ProbedStage {
    pub stage: String,
    /// The caller's `probe` returned true when this report arrived.
    pub probe_succeeded: bool,
}

impl Api {
    pub fn new(socket: PathBuf) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(Self { socket, runtime })
    }

    /// Sends a request whose answer is one JSON document.
    pub fn ask<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T> {
        self.run(async {
            let answer = self.send(method, path, Bytes::new()).await?;
            let body = answer.into_body().collect().await?.to_bytes();
            Ok(serde_json::from_slice(&body)?)
        })
    }

    /// Runs a command in a sandbox.
    pub fn exec(&self, sandbox: &str, request: &ExecRequest) -> Result<ExecAnswer> {
        let path = format!("/v1/sandboxes/{sandbox}/exec");
        let body = self.run(async {
            let answer = self
                .send(Method::POST, &path, encode_json(request)?)
                .await?;
            Ok(answer.into_body().collect().await?.to_bytes())
        })?;
        let (mut stdout, mut stderr, mut replayed) = (Vec::new(), Vec::new(), false);
        for line in body.split(|b| *b == b'\n').filter(|l| !l.is_empty()) {
            match serde_json::from_slice(line)? {
                ExecEvent::Started { replayed: r, .. } => replayed = r,
                ExecEvent::Stdout { data, .. } => stdout.extend(STANDARD.decode(data)?),
                ExecEvent::Stderr { data, .. } => stderr.extend(STANDARD.decode(data)?),
                ExecEvent::Error { error } => return Err(error.into()),
                ExecEvent::Exit { status, turn, .. } => {
                    return Ok(ExecAnswer {
                        stdout,
                        stderr,
                        status,
                        replayed,
                        turn,
                    });
                }
            }
        }
        bail!("the answer to an exec has no end")
    }

    /// Follows a long request to its result.
    pub fn follow<T: DeserializeOwned>(&self, path: &str, request: &impl Serialize) -> Result<T> {
        Ok(self.follow_probing(path, request, || true)?.0)
    }

    /// Follows a long request to its result, and calls `probe` whenever progress arrives. Of stages
    /// that arrive together it returns only the last, and none that arrive with the result.
    pub fn follow_probing<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        probe: impl Fn() -> bool,
    ) -> Result<(T, Vec<ProbedStage>)> {
        self.run(async {
            let answer = self.send(Method::POST, path, encode_json(request)?).await?;
            let mut body = answer.into_body();
            let (mut text, mut stages) = (Vec::new(), Vec::new());
            while let Some(frame) = body.frame().await {
                // Probe before reading on, so that the probe precedes the last stage that is read.
                let probe_succeeded = probe();
                text.extend(frame?.into_data().unwrap_or_default());
                while let Ok(Some(frame)) = timeout(IN_FLIGHT, body.frame()).await {
                    text.extend(frame?.into_data().unwrap_or_default());
                }
                let mut stage = None;
                while let Some(end) = text.iter().position(|b| *b == b'\n') {
                    let line: Vec<u8> = text.drain(..=end).collect();
                    match serde_json::from_slice::<Event<T>>(&line)? {
                        Event::Progress(progress) => stage = Some(progress.stage),
                        Event::Error { error } => return Err(error.into()),
                        Event::Done { result } => return Ok((result, stages)),
                    }
                }
                stages.extend(stage.map(|stage| ProbedStage {
                    stage,
                    probe_succeeded,
                }));
            }
            bail!("the answer of {path} has no end")
        })
    }

    fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async {
            timeout(HANG_TIMEOUT, work)
                .await
                .context("the daemon does not answer")?
        })
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Incoming>> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .context("connecting to the daemon")?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // Ends by itself with the answer; its error shows in the answer too.
        tokio::spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "tidepool")
            .header(hyper::header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let answer = sender.send_request(request).await?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let status = answer.status();
        let body = answer.into_body().collect().await?.to_bytes();
        match serde_json::from_slice::<ApiError>(&body) {
            Ok(error) => Err(error.into()),
            Err(_) => bail!("{path}: HTTP status {status}"),
        }
    }
}

fn encode_json(request: &impl Serialize) -> Result<Bytes> {
    Ok(serde_json::to_vec(request)?.into())
}
