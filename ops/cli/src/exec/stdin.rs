//! Streams this process's stdin for `exec -i`.
//!
//! A separate thread reads the descriptor, because a blocked read cannot be cancelled when the
//! command ends first.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use tidepool_basics::tasks;
use tidepool_host_client::{Call, HostClient};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use crate::failure::Failure;
use crate::ui::Ui;

const BUFFER_SIZE: usize = 64 << 10;
/// The maximum number of buffers that wait for the daemon.
const QUEUE_LENGTH: usize = 4;
/// Ctrl-], as in telnet and virsh.
const ESCAPE: u8 = 0x1d;
/// The number of Ctrl-] in a row that ends the client.
const ESCAPE_COUNT: u8 = 3;
const CTRL_C: u8 = 0x03;

/// The queue of the present request, if there is one.
#[derive(Clone, Default)]
struct Target(Arc<Mutex<Option<mpsc::Sender<Bytes>>>>);

impl Target {
    fn set(&self, queue: Option<mpsc::Sender<Bytes>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = queue;
    }

    /// Blocks while the queue is full. Returns whether a request has taken the piece.
    fn send(&self, piece: &[u8]) -> bool {
        let queue = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        queue.is_some_and(|queue| queue.blocking_send(Bytes::copy_from_slice(piece)).is_ok())
    }
}

/// Stdin on its way to a command. A terminal outlives a request, and can be connected to the next.
#[derive(Default)]
pub(super) struct Input {
    target: Target,
    upload: Option<AbortHandle>,
}

impl Input {
    /// Sends all further input with this call, in the background.
    pub(super) fn connect(&mut self, host: HostClient, call: Call<()>, ui: Ui) {
        let (pieces, queue) = mpsc::channel(QUEUE_LENGTH);
        self.target.set(Some(pieces));
        let stream = futures::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|piece| (Ok(piece), queue))
        });
        let upload = tasks::spawn(async move {
            if let Err(e) = host.upload(&call, stream).await {
                // Usually the command ended before its input. The events report a lost daemon.
                ui.detail(&format!("stopped sending stdin: {e}"));
            }
        });
        self.upload = Some(upload.abort_handle());
    }

    pub(super) fn disconnect(&mut self) {
        if let Some(upload) = self.upload.take() {
            upload.abort();
        }
        self.target.set(None);
    }

    /// Starts to read. A raw terminal passes Ctrl-C on as a byte, so it has `escape`: three Ctrl-]
    /// in a row notify it, and so does a Ctrl-C that no request takes.
    pub(super) fn start(&self, escape: Option<oneshot::Sender<()>>) -> Result<(), Failure> {
        let target = self.target.clone();
        let read = move || {
            read_pieces(&target, escape);
            // This ends the command's input.
            target.set(None);
        };
        let spawned = std::thread::Builder::new()
            .name("stdin".to_owned())
            .spawn(read);
        spawned
            .map(drop)
            .map_err(|e| Failure::failed(format!("cannot start the thread that reads stdin: {e}")))
    }
}

fn read_pieces(target: &Target, escape: Option<oneshot::Sender<()>>) {
    let stdin = rustix::stdio::stdin();
    let mut buffer = vec![0u8; BUFFER_SIZE];
    let mut escapes = EscapeCounter::default();
    loop {
        let n = match rustix::io::read(stdin, &mut buffer) {
            Ok(0) => return,
            Ok(n) => n,
            Err(Errno::INTR) => continue,
            Err(Errno::AGAIN) => {
                let mut polled = [PollFd::from_borrowed_fd(stdin, PollFlags::IN)];
                match rustix::event::poll(&mut polled, None) {
                    Ok(_) | Err(Errno::INTR) => continue,
                    Err(_) => return,
                }
            }
            // For example a closed terminal: the command's input ends here.
            Err(_) => return,
        };
        let piece = buffer.get(..n).unwrap_or_default();
        let is_last = match escape {
            Some(_) => escapes.count(piece) || (!target.send(piece) && piece.contains(&CTRL_C)),
            None => !target.send(piece),
        };
        if is_last {
            if let Some(escape) = escape {
                let _ = escape.send(());
            }
            return;
        }
    }
}

/// Counts consecutive Ctrl-].
#[derive(Default)]
struct EscapeCounter(u8);

impl EscapeCounter {
    /// Counts the bytes; returns true once there are three in a row.
    fn count(&mut self, bytes: &[u8]) -> bool {
        for b in bytes {
            self.0 = if *b == ESCAPE { self.0 + 1 } else { 0 };
            if self.0 == ESCAPE_COUNT {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_escapes_split_over_pieces_are_detected() {
        let mut e = EscapeCounter::default();
        assert!(!e.count(b"a\x1d\x1db\x1d"));
        assert!(!e.count(b"\x1d"));
        assert!(e.count(b"\x1d"));
    }
}
