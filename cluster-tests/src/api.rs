//! The host client for tests, benches and fuzzers: it blocks, and gives up on a hang. [`calls`]
//! has the requests.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
pub use tidepool_host_client::calls;
use tidepool_host_client::{Call, ClientError, Events, HostClient};
use tidepool_proto::api::{Event, ExecEvent, ExecRequest, TurnInfo};
use tidepool_proto::turn::ExitStatus;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Far more than any answer takes; only to end a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);
/// How long to wait for further lines that the daemon has already sent.
const IN_FLIGHT: Duration = Duration::from_millis(2);

/// A client of one daemon.
pub struct Api {
    host: HostClient,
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
        Self::of(HostClient::on_socket(socket))
    }

    pub fn of(host: HostClient) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(Self { host, runtime })
    }

    /// Sends a call and returns its result.
    pub fn ask<T>(&self, call: Call<T>) -> Result<T> {
        self.run(async { self.host.ask(&call).await.with_context(|| call.to_string()) })
    }

    /// Like [`Self::ask`], with a further header.
    pub fn ask_with<T>(&self, header: &str, value: &str, call: Call<T>) -> Result<T> {
        let host = self.host.clone().with_header(header.parse()?, value);
        self.run(async { host.ask(&call).await.with_context(|| call.to_string()) })
    }

    /// Sends a call that must fail, and returns its error.
    pub fn expect_failure<T>(&self, call: Call<T>) -> ClientError {
        let result = self.run(async { Ok(self.host.ask(&call).await) });
        let failure = result.expect("an answer").err();
        failure.unwrap_or_else(|| panic!("{call} succeeded"))
    }

    /// Sends a call, and returns its events up to the end of the response.
    pub fn read_all_events<T: DeserializeOwned>(&self, call: Call<Events<T>>) -> Result<Vec<T>> {
        self.run(async {
            let mut events = self.host.ask(&call).await?;
            let mut all = Vec::new();
            while let Ok(event) = events.next_event().await {
                all.push(event);
            }
            Ok(all)
        })
    }

    /// Runs a command in a sandbox. An error of the daemon downcasts to `ApiError`.
    pub fn exec(&self, sandbox: &str, request: &ExecRequest) -> Result<ExecAnswer> {
        self.run(async {
            let mut events = match self.host.ask(&calls::run_exec(sandbox, request)).await {
                Err(ClientError::Api { error, .. }) => return Err(error.into()),
                events => events?,
            };
            let (mut stdout, mut stderr, mut replayed) = (Vec::new(), Vec::new(), false);
            loop {
                match events.next_event().await? {
                    // A second start voids the output before it.
                    ExecEvent::Started { replayed: r, .. } => {
                        (stdout, stderr, replayed) = (Vec::new(), Vec::new(), r);
                    }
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
        })
    }

    /// Starts a background command, or finds it by its key, and leaves it running.
    pub fn start_command(&self, sandbox: &str, request: &ExecRequest) -> Result<()> {
        self.run(async {
            let mut events = self.host.ask(&calls::run_exec(sandbox, request)).await?;
            if let ExecEvent::Error { error } = events.next_event().await? {
                return Err(error.into());
            }
            // The connection closes only while the runtime runs.
            drop(events);
            tokio::time::sleep(IN_FLIGHT).await;
            Ok(())
        })
    }

    /// Follows a long request to its result, and calls `probe` whenever progress arrives. Of stages
    /// that arrive together it returns only the last, and none that arrive with the result.
    pub fn follow_probing<T: DeserializeOwned>(
        &self,
        call: Call<T>,
        probe: impl Fn() -> bool,
    ) -> Result<(T, Vec<ProbedStage>)> {
        self.run(async {
            let (mut events, mut stages) = (self.host.start(&call).await?, Vec::new());
            loop {
                let mut event = events.next_event().await?;
                // Probe before reading on, so that the probe precedes the last stage that is read.
                let probe_succeeded = probe();
                let stage = loop {
                    let stage = match event {
                        Event::Progress(progress) => progress.stage,
                        Event::Error { error } => return Err(error.into()),
                        Event::Done { result } => return Ok((result, stages)),
                    };
                    match timeout(IN_FLIGHT, events.next_event()).await {
                        Ok(next) => event = next?,
                        Err(_) => break stage,
                    }
                };
                stages.push(ProbedStage {
                    stage,
                    probe_succeeded,
                });
            }
        })
    }

    fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async {
            timeout(HANG_TIMEOUT, work)
                .await
                .context("the daemon does not answer")?
        })
    }
}
