//! Streams this process's stdin for `exec -i`.
//!
//! A separate thread reads the descriptor, because a blocked read cannot be cancelled when the
//! command ends first.

use bytes::Bytes;
use futures::Stream;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use tokio::sync::{mpsc, oneshot};

use crate::failure::Failure;

const BUFFER_SIZE: usize = 64 << 10;
/// The maximum number of buffers that wait for the daemon.
const QUEUE_LENGTH: usize = 4;
/// Ctrl-], as in telnet and virsh.
const ESCAPE: u8 = 0x1d;
/// The number of Ctrl-] in a row that ends the client.
const ESCAPE_COUNT: u8 = 3;

/// Starts to read stdin. Three Ctrl-] in a row notify `escape`, if given.
pub(super) fn read_stdin(
    escape: Option<oneshot::Sender<()>>,
) -> Result<impl Stream<Item = Bytes> + Send + 'static, Failure> {
    let (pieces, queue) = mpsc::channel(QUEUE_LENGTH);
    std::thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || read_pieces(&pieces, escape))
        .map_err(|e| Failure::failed(format!("cannot start the thread that reads stdin: {e}")))?;
    Ok(futures::stream::unfold(queue, |mut queue| async move {
        queue.recv().await.map(|piece| (piece, queue))
    }))
}

fn read_pieces(pieces: &mpsc::Sender<Bytes>, mut escape: Option<oneshot::Sender<()>>) {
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
        if escape.is_some() && escapes.count(piece) {
            if let Some(escape) = escape.take() {
                let _ = escape.send(());
            }
            return;
        }
        if pieces.blocking_send(Bytes::copy_from_slice(piece)).is_err() {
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
