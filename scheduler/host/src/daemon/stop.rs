//! The signals that end the daemon. `main.rs` waits for one, and then shuts the daemon down.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{Context, Result};
use crate::state::boot::is_machine_stopping;

/// The reason why the daemon ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Only the daemon ends. Sandboxes run on.
    Daemon,
    /// The machine shuts down. Sandboxes are committed and ended, and come back afterwards.
    Machine,
}

pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// Announces a shutdown on machines without systemd.
    power: Signal,
}

impl StopSignals {
    pub fn listen() -> Result<Self> {
        let listen = |number| signal(SignalKind::from_raw(number)).context("listening for signals");
        Ok(Self {
            terminate: listen(libc::SIGTERM)?,
            interrupt: listen(libc::SIGINT)?,
            power: listen(libc::SIGPWR)?,
        })
    }

    /// Waits for a signal. SIGTERM is the same for a restart of the service and of the machine.
    pub async fn wait_for_stop(&mut self) -> Stop {
        let is_machine = tokio::select! {
            _ = self.terminate.recv() => is_machine_stopping(),
            _ = self.interrupt.recv() => false,
            _ = self.power.recv() => true,
        };
        if is_machine {
            tracing::info!("the machine shuts down, committing and ending all sandboxes");
            return Stop::Machine;
        }
        tracing::info!("stopping; sandboxes run on");
        Stop::Daemon
    }
}
