//! The user's terminal: its size, and raw mode for `exec -it`, undone on every exit path.

use std::io::IsTerminal;
use std::sync::{Mutex, PoisonError};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tidepool_basics::tasks;
use tidepool_proto::api::Resize;

use crate::failure::Failure;

/// The terminal settings before raw mode. Global, so that a panic can restore them before it
/// prints.
static SAVED: Mutex<Option<Termios>> = Mutex::new(None);

/// Keeps the terminal on stdin in raw mode. Dropping it restores the previous settings.
pub(crate) struct RawMode(());

impl RawMode {
    /// Enables raw mode. Returns `None` if stdin is not a terminal.
    pub(crate) fn enter() -> Result<Option<Self>, Failure> {
        let stdin = rustix::stdio::stdin();
        if !std::io::stdin().is_terminal() {
            return Ok(None);
        }
        let failed = |e| {
            Failure::failed(format!(
                "cannot set the terminal to raw mode: {}",
                std::io::Error::from(e)
            ))
        };
        let before = tcgetattr(stdin).map_err(failed)?;
        let mut raw = before.clone();
        raw.make_raw();
        *SAVED.lock().unwrap_or_else(PoisonError::into_inner) = Some(before);
        let guard = Self(());
        tcsetattr(stdin, OptionalActions::Now, &raw).map_err(failed)?;
        Ok(Some(guard))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        restore();
    }
}

/// Asks for a line on the terminal, which does not show what is typed.
pub(crate) async fn ask_secret(prompt: &str) -> Result<String, Failure> {
    let failed = |e: std::io::Error| Failure::failed(format!("cannot read from the terminal: {e}"));
    let stdin = rustix::stdio::stdin();
    let before = tcgetattr(stdin)
        .map_err(|_| Failure::usage("stdin is no terminal; set --passphrase-file FILE"))?;
    let mut hidden = before.clone();
    hidden.local_modes -= LocalModes::ECHO;
    hidden.local_modes |= LocalModes::ECHONL;
    *SAVED.lock().unwrap_or_else(PoisonError::into_inner) = Some(before);
    let _restores = RawMode(());
    tcsetattr(stdin, OptionalActions::Now, &hidden).map_err(|e| failed(e.into()))?;
    eprint!("{prompt}");
    // In a thread, so that Ctrl-C ends the command and restores the terminal.
    let line = tasks::spawn_blocking(|| std::io::stdin().lines().next().transpose());
    let line = line.await.map_err(|e| failed(e.into()))?;
    Ok(line.map_err(failed)?.unwrap_or_default())
}

/// Makes a panic restore the terminal before it prints its message.
pub(crate) fn restore_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        restore();
        report(info);
    }));
}

fn restore() {
    let before = SAVED.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(before) = before {
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &before);
    }
}

/// Returns the size of the terminal, or 80x24 without one.
pub(crate) fn size() -> Resize {
    let (stdin, stdout, stderr) = (
        rustix::stdio::stdin(),
        rustix::stdio::stdout(),
        rustix::stdio::stderr(),
    );
    [stdout, stdin, stderr]
        .into_iter()
        .filter_map(|fd| tcgetwinsize(fd).ok())
        .find(|size| size.ws_col > 0 && size.ws_row > 0)
        .map_or(Resize { cols: 80, rows: 24 }, |size| Resize {
            cols: size.ws_col,
            rows: size.ws_row,
        })
}
