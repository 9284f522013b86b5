//! Catches SIGINT and SIGTERM. `main` cancels its request on them; `exec` handles them itself.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caught {
    /// Ctrl-C.
    Interrupt,
    /// SIGTERM, or another signal that asks for the end.
    Terminate,
}

/// Listens for SIGINT and SIGTERM.
///
/// A signal that was ignored at the start stays ignored, as shells expect of background jobs.
/// SIGHUP keeps its default action, so that `nohup` works.
pub(crate) struct Signals {
    interrupt: Option<Signal>,
    terminate: Option<Signal>,
    hangup: Option<Signal>,
    quit: Option<Signal>,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: None,
            quit: None,
        })
    }

    /// Also listens for SIGHUP and SIGQUIT, whose default action would leave a terminal raw.
    pub(crate) fn for_terminal() -> Result<Self, Failure> {
        Ok(Self {
            hangup: listen(SignalKind::hangup())?,
            quit: listen(SignalKind::quit())?,
            ..Self::new()?
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Caught {
        let Self {
            interrupt,
            terminate,
            hangup,
            quit,
        } = self;
        tokio::select! {
            () = next(interrupt) => Caught::Interrupt,
            () = next(terminate) => Caught::Terminate,
            () = next(hangup) => Caught::Terminate,
            () = next(quit) => Caught::Terminate,
        }
    }
}

/// Waits for a signal, for ever if `signal` is `None`. `exec` also uses it for SIGWINCH.
pub(crate) async fn next(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            // `recv` returns `None` if the stream ended: no signal can come any more.
            if signal.recv().await.is_none() {
                std::future::pending::<()>().await;
            }
        }
        None => std::future::pending().await,
    }
}

/// Listens for a signal. Returns `None` if this process ignores it.
fn listen(kind: SignalKind) -> Result<Option<Signal>, Failure> {
    if is_ignored(kind.as_raw_value()) {
        return Ok(None);
    }
    signal(kind)
        .map(Some)
        .map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")))
}

/// Asks the kernel whether this process ignores a signal.
fn is_ignored(number: i32) -> bool {
    // SAFETY: zeros are a valid action, and without a new action the call only writes the old one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(number, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}
