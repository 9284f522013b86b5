//! A running QEMU together with its agent: requests, stops and wakes.

use std::io::Read;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_guest::messages::{Request, Wake};
use tidepool_runtime::INIT_PORT;
use tidepool_runtime::vm::{Monitor, Shape, Vm};
use tokio::sync::Semaphore;

use crate::error::{Context, Result};
use crate::vm::last_saved::LastSaved;
use crate::vm::link::{Chunks, Link};

/// The time limits of requests that work on files, and of all others.
const LONG_TIME: Duration = Duration::from_secs(300);
const SHORT_TIME: Duration = Duration::from_secs(60);
/// A guest that does not respond ties up so many threads of the host, and as many for its ports.
const MAX_THREADS: usize = 8;

/// The facts about an instance that a later daemon needs.
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) instance: u64,
    pub(super) shape: Shape,
    pub(super) image_digest: String,
    pub(super) fork_name: Option<String>,
}

pub(super) struct Guest {
    pub(super) vm: Vm,
    pub(super) identity: Identity,
    /// Locked while it is stopped, held or woken. The value tells whether it lacks a wake.
    pub(super) is_still: tokio::sync::Mutex<bool>,
    /// It has to stay stopped. Changes under that lock.
    is_paused: AtomicBool,
    /// The host has stopped it. QEMU does not tell that from a wait for space that came before.
    is_stopped: AtomicBool,
    /// Ports of the host that the agent has yet to learn of.
    new_ports: Mutex<Vec<u16>>,
    idle: Mutex<Vec<TcpStream>>,
    threads: Arc<Semaphore>,
    /// Connections that wait at the sandbox's firewall must not hold up commands.
    port_threads: Arc<Semaphore>,
}

impl Guest {
    /// It begins as paused.
    pub(super) fn new(vm: Vm, identity: Identity) -> Arc<Self> {
        Arc::new(Self {
            vm,
            identity,
            is_still: true.into(),
            is_paused: true.into(),
            is_stopped: true.into(),
            new_ports: Mutex::default(),
            idle: Mutex::default(),
            threads: Semaphore::new(MAX_THREADS).into(),
            port_threads: Semaphore::new(MAX_THREADS).into(),
        })
    }

    /// Runs the methods that block.
    pub(super) async fn work<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (this, span) = (self.clone(), tracing::Span::current());
        tasks::spawn_blocking(move || span.in_scope(|| work(&this))).await?
    }

    /// The same for requests, which users can send in any number.
    async fn work_in_turns<T: Send + 'static>(
        self: &Arc<Self>,
        threads: &Arc<Semaphore>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = threads.clone().acquire_owned().await;
        self.work(move |guest| (work(guest), permit).0).await
    }

    pub(super) async fn ask<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        request: Request,
    ) -> Result<T> {
        let call = move |guest: &Self| guest.call(&request, Chunks::None);
        self.work_in_turns(&self.threads, call).await
    }

    pub(super) fn call<T: DeserializeOwned>(
        &self,
        request: &Request,
        chunks: Chunks<'_>,
    ) -> Result<T> {
        let limit = if matches!(chunks, Chunks::None) {
            SHORT_TIME
        } else {
            LONG_TIME
        };
        let idle = self.idle.lock().pop();
        let mut link = Link::open(&self.vm, idle, limit)?;
        let result = link.call(request, chunks)?;
        self.idle.lock().push(link.stream);
        Ok(result)
    }

    /// Closes the idle connections, and waits until the agent has done so too.
    pub(super) fn hang_up(&self) -> std::io::Result<()> {
        self.idle.lock().drain(..).try_for_each(|mut stream| {
            stream.set_read_timeout(Some(SHORT_TIME))?;
            stream.shutdown(Shutdown::Write)?;
            stream.read(&mut [0]).map(drop)
        })
    }

    /// Connects to init, or to a server on the sandbox's loopback.
    pub(super) async fn connect(self: &Arc<Self>, port: u16) -> Result<tokio::net::TcpStream> {
        let threads = match port {
            INIT_PORT => &self.threads,
            _ => &self.port_threads,
        };
        let connected = self.work_in_turns(threads, move |guest| {
            let mut link = Link::open(&guest.vm, None, SHORT_TIME)?;
            link.call::<()>(&Request::Connect { port }, Chunks::None)?;
            let stream = link.stream.set_nonblocking(true).map(|()| link.stream);
            stream
                .and_then(tokio::net::TcpStream::from_std)
                .context("using a socket")
        });
        connected
            .await
            .context(format!("cannot connect to port {port} inside the sandbox"))
    }

    pub(super) async fn forward_port(self: &Arc<Self>, port: u16) -> Result<()> {
        let is_still = self.is_still.lock().await;
        if *is_still {
            self.new_ports.lock().push(port);
            return Ok(());
        }
        self.ask(Request::Listen { port }).await
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(SeqCst)
    }

    pub(super) fn open_monitor(&self) -> Result<Monitor> {
        self.vm.open_monitor().context("connecting to QEMU")
    }

    /// The caller has the right to thaw the sandbox.
    pub(super) async fn set_paused(self: &Arc<Self>, paused: bool) -> Result<()> {
        let mut is_still = self.is_still.lock().await;
        let was_still = std::mem::replace(&mut *is_still, true);
        let change = move |guest: &Self| {
            guest.vm.thaw()?;
            if paused {
                guest.stop(!was_still)
            } else {
                guest.wake(false)
            }
        };
        if let Err(e) = self.work(change).await {
            if self.is_paused() {
                let _ = self.work(|guest| guest.stop(false)).await;
            }
            return Err(e);
        }
        *is_still = paused;
        self.is_paused.store(paused, SeqCst);
        Ok(())
    }

    /// Stops the guest, whether it agrees or not.
    pub(super) fn stop(&self, is_awake: bool) -> Result<()> {
        if is_awake && let Err(error) = self.call::<()>(&Request::Hold, Chunks::None) {
            tracing::debug!(%error, "cannot announce a stop to a guest");
        }
        self.is_stopped.store(true, SeqCst);
        self.open_monitor()?.stop().context("stopping the microVM")
    }

    /// Lets a guest go on that waits for space on the host's disk. Returns whether it has waited.
    pub(super) fn repeat_failed_writes(&self) -> Result<bool> {
        let doing = "repeating the writes of a microVM";
        if self.is_stopped.load(SeqCst) || self.vm.is_frozen() {
            return Ok(false);
        }
        // QEMU serves one connection at a time, so a later stop comes after all of this.
        let mut monitor = self.open_monitor()?;
        if !monitor.is_waiting_for_space().context(doing)? || self.is_stopped.load(SeqCst) {
            return Ok(false);
        }
        monitor.go_on().context(doing).map(|()| true)
    }

    /// Lets the guest go on from any state.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) fn wake(&self, freezes_programs: bool) -> Result<()> {
        LastSaved(&self.vm).note_run()?;
        self.open_monitor()?
            .go_on()
            .context("resuming the microVM")?;
        self.is_stopped.store(false, SeqCst);
        let wake = Wake {
            instance: self.identity.instance,
            fork_name: self.identity.fork_name.clone(),
            time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
            seed: rand::random(),
            freezes_programs,
        };
        self.call::<()>(&Request::Wake(wake), Chunks::None)?;
        for port in std::mem::take(&mut *self.new_ports.lock()) {
            if let Err(error) = self.call::<()>(&Request::Listen { port }, Chunks::None) {
                tracing::warn!(port, %error, "cannot listen inside a microVM");
            }
        }
        Ok(())
    }
}
