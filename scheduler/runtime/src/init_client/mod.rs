//! The host's client of `tidepool-init`: starts jobs in a sandbox and follows them.
//!
//! Every request and every job has its own connection. So a slow reader delays only its own job,
//! and signals never wait behind output.

mod connection;
mod job;
pub(crate) mod setup;

pub use job::{Finished, Job, JobControl, JobEvent};

use tidepool_thread_safe::ThreadSafe;

use crate::error::{Result, SandboxError, blocking};
use connection::{Address, Connection, init_error, send_signal};
use std::sync::Arc;
use tidepool_init::MAX_DATA;
use tidepool_init::auth::Key;
use tidepool_init::message::{
    Event, JobDetails, JobInfo, LogPiece, Request, SignalScope, SpawnRequest,
};
use tokio::net::TcpStream;

/// A command to run in a sandbox.
pub type JobRequest = SpawnRequest;

/// A client of the init of one sandbox. Cheap to clone.
#[derive(Clone, ThreadSafe)]
pub struct InitClient {
    address: Arc<Address>,
    /// Work of the host before each job starts. It may block.
    before_job: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl InitClient {
    /// Makes a client that calls `dial` for each connection to init.
    pub fn new<F>(dial: impl Fn() -> F + Send + Sync + 'static, key: Key) -> Self
    where
        F: Future<Output = Result<TcpStream>> + Send + 'static,
    {
        let address = Address {
            dial: Box::new(move || Box::pin(dial())),
            key,
        };
        Self {
            address: Arc::new(address),
            before_job: None,
        }
    }

    pub(crate) fn run_before_jobs(&mut self, work: impl Fn() + Send + Sync + 'static) {
        self.before_job = Some(Arc::new(work));
    }

    /// Returns init's version.
    pub async fn ping(&self) -> Result<String> {
        match self.ask(Request::Ping).await? {
            Event::Pong { version } => Ok(version),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Starts a job, or attaches to the job with the same id. Its output comes from the start.
    pub async fn spawn(&self, request: JobRequest) -> Result<Job> {
        if let Some(work) = self.before_job.clone() {
            blocking(move || {
                work();
                Ok(())
            })
            .await?;
        }
        let id = request.job.clone();
        self.open_job(id, Request::Spawn(request)).await
    }

    /// Attaches to a job. Its output comes from these offsets on.
    pub async fn attach(&self, job: &str, stdout_from: u64, stderr_from: u64) -> Result<Job> {
        let request = Request::Attach {
            job: job.to_owned(),
            stdout_from,
            stderr_from,
        };
        self.open_job(job.to_owned(), request).await
    }

    /// Lists the jobs that init keeps.
    pub async fn list(&self) -> Result<Vec<JobInfo>> {
        match self.ask(Request::List).await? {
            Event::Jobs(jobs) => Ok(jobs),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Returns the details of a job.
    pub async fn describe(&self, job: &str) -> Result<JobDetails> {
        let job = job.to_owned();
        match self.ask(Request::Describe { job }).await? {
            Event::Job(details) => Ok(details),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Returns the pieces of init's log that are newer than `after_us`.
    pub async fn read_log(&self, after_us: u64) -> Result<Vec<LogPiece>> {
        match self.ask(Request::ReadLog { after_us }).await? {
            Event::Log(pieces) => Ok(pieces),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Lets a user's pause count against the time limits of jobs, unlike other freezes.
    pub async fn count_pause(&self, ms: u64) -> Result<()> {
        self.ask(Request::CountPause { ms }).await.map(drop)
    }

    /// Returns the milliseconds that a job has spent in freezes of a second or more.
    pub async fn read_freezes(&self, job: &str) -> Result<u64> {
        let job = job.to_owned();
        self.ask_for_time(Request::ReadFreezes { job }).await
    }

    /// Returns the most milliseconds for which a job's output has waited for the host.
    pub async fn read_longest_hold(&self, job: &str) -> Result<u64> {
        let job = job.to_owned();
        self.ask_for_time(Request::ReadLongestHold { job }).await
    }

    /// Returns the milliseconds of the longest freeze during which a program of the user lived.
    pub async fn read_longest_freeze(&self) -> Result<u64> {
        self.ask_for_time(Request::ReadLongestFreeze).await
    }

    /// Lets [`Self::read_longest_freeze`] begin anew.
    pub async fn forget_freezes(&self) -> Result<()> {
        self.ask(Request::ForgetFreezes).await.map(drop)
    }

    async fn ask_for_time(&self, request: Request) -> Result<u64> {
        match self.ask(request).await? {
            Event::Frozen { ms } => Ok(ms),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Sends a job the input from `offset` on, and waits until init has it.
    ///
    /// Repeating the call is safe. It fails if other input has taken the place of `data`.
    pub async fn send_input(&self, job: &str, offset: u64, data: &[u8], close: bool) -> Result<()> {
        // An empty first piece makes init refuse a gap before `offset` even if `data` is empty.
        let pieces = [&[][..]].into_iter().chain(data.chunks(MAX_DATA));
        let requests = pieces.scan(offset, |next, piece| {
            let offset = std::mem::replace(next, next.saturating_add(piece.len() as u64));
            let data = piece.to_vec();
            Some(Request::Stdin { offset, data })
        });
        self.control_job(job, requests.collect()).await?;
        if close {
            self.control_job(job, vec![Request::StdinClose]).await?;
        }
        Ok(())
    }

    /// Changes the size of a job's terminal.
    pub async fn resize(&self, job: &str, cols: u16, rows: u16) -> Result<()> {
        let resize = Request::Resize { cols, rows };
        self.control_job(job, vec![resize]).await
    }

    /// Attaches to a job, sends requests that have no answer, and waits until init handled them.
    async fn control_job(&self, job: &str, requests: Vec<Request>) -> Result<()> {
        let mut connection = Connection::open(&self.address).await?;
        connection.requests.reset_on_drop()?;
        let attach = Request::Attach {
            job: job.to_owned(),
            stdout_from: 0,
            stderr_from: 0,
        };
        connection.ask(&attach).await?;
        let send = async {
            // The answer to the final ping shows that init has handled the requests before it.
            for request in requests.iter().chain([&Request::Ping]) {
                connection.requests.send(request).await?;
            }
            Ok(())
        };
        // The job's output comes too. Unread, it would stall the job.
        let receive = async {
            loop {
                match connection.events.receive().await? {
                    Event::Pong { .. } => return Ok(()),
                    Event::Error { kind, text } => {
                        return Err(SandboxError::Refused { kind, text });
                    }
                    _ => {}
                }
            }
        };
        tokio::try_join!(send, receive).map(drop)
    }

    /// Removes the status and output of an ended job. Succeeds if init does not know it.
    pub async fn forget(&self, job: &str) -> Result<()> {
        let job = job.to_owned();
        self.ask(Request::Forget { job }).await.map(drop)
    }

    /// Sends a signal to a running job.
    pub async fn signal(&self, job: &str, signal: i32, scope: SignalScope) -> Result<()> {
        send_signal(&self.address, job, signal, scope).await
    }

    async fn ask(&self, request: Request) -> Result<Event> {
        connection::ask(&self.address, &request).await
    }

    async fn open_job(&self, id: String, request: Request) -> Result<Job> {
        let mut connection = Connection::open(&self.address).await?;
        match connection.ask(&request).await? {
            Event::Started {
                pid,
                new,
                stdin_received,
            } => {
                let control = JobControl::new(
                    self.address.clone(),
                    id.into(),
                    connection.requests,
                    stdin_received,
                );
                let events = job::follow_events(connection.events, &control);
                Ok(Job {
                    pid,
                    new,
                    stdin_received,
                    events,
                    control,
                })
            }
            other => Err(unexpected_answer(&other)),
        }
    }
}

fn unexpected_answer(event: &Event) -> SandboxError {
    init_error(format!("unexpected answer {event:?}"))
}
