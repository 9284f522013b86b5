//! Where `exec` puts a command's output: this process's stdout and stderr, or memory for `--json`.
//!
//! A separate thread writes, so that a slow reader blocks the command but not Ctrl-C.

use std::io;

use rustix::io::Errno;
use tidepool_proto::api::OutputStream;
use tokio::sync::{mpsc, oneshot};

use super::screen::Screen;
use crate::failure::Failure;
use crate::ui::write_all;

/// The maximum size of each output in the document of `--json`.
const MAX_COLLECTED: usize = 64 << 20;
/// The maximum number of pieces that wait for the writing thread.
const QUEUE_LENGTH: usize = 64;
/// The exit code that shells report for a process killed by SIGPIPE.
const CLOSED_PIPE_CODE: u8 = 141;

/// One output in memory.
#[derive(Debug, Default)]
pub(super) struct CollectedStream {
    pub(super) bytes: Vec<u8>,
    pub(super) truncated: bool,
}

/// Both outputs in memory.
#[derive(Debug, Default)]
pub(super) struct CollectedOutput {
    pub(super) stdout: CollectedStream,
    pub(super) stderr: CollectedStream,
}

impl CollectedOutput {
    fn get_mut(&mut self, target: OutputStream) -> &mut CollectedStream {
        match target {
            OutputStream::Stdout => &mut self.stdout,
            OutputStream::Stderr => &mut self.stderr,
        }
    }
}

pub(super) enum OutputSink {
    /// It has a screen if the command's terminal is shown on the user's terminal.
    Stream(mpsc::Sender<(OutputStream, Vec<u8>)>, Option<Box<Screen>>),
    Collect(Box<CollectedOutput>),
}

/// The result of the writing thread; `None` without a thread, or once its failure was returned.
/// It is separate from [`OutputSink`], so that a failure is seen while there is no new output.
pub(super) struct WriterState(Option<oneshot::Receiver<Result<(), Errno>>>);

impl OutputSink {
    /// Collects the output in memory.
    pub(super) fn collect() -> (Self, WriterState) {
        (OutputSink::Collect(Box::default()), WriterState(None))
    }

    /// Writes the output to stdout and stderr as it arrives.
    pub(super) fn stream(has_screen: bool) -> Result<(Self, WriterState), Failure> {
        let (queue, mut pieces) = mpsc::channel::<(OutputStream, Vec<u8>)>(QUEUE_LENGTH);
        let (ended, result) = oneshot::channel();
        std::thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || {
                while let Some((target, bytes)) = pieces.blocking_recv() {
                    let written = match target {
                        OutputStream::Stdout => write_all(rustix::stdio::stdout(), &bytes),
                        // The command goes on without a reader of stderr.
                        OutputStream::Stderr => match write_all(rustix::stdio::stderr(), &bytes) {
                            Err(Errno::PIPE | Errno::BADF) => Ok(()),
                            written => written,
                        },
                    };
                    if let Err(e) = written {
                        let _ = ended.send(Err(e));
                        return;
                    }
                }
                let _ = ended.send(Ok(()));
            })
            .map_err(|e| {
                Failure::failed(format!(
                    "cannot start the thread that writes the output: {e}"
                ))
            })?;
        let screen = has_screen.then(Box::default);
        Ok((OutputSink::Stream(queue, screen), WriterState(Some(result))))
    }

    pub(super) fn screen(&mut self) -> Option<&mut Screen> {
        match self {
            OutputSink::Stream(_, screen) => screen.as_deref_mut(),
            OutputSink::Collect(_) => None,
        }
    }

    /// Undoes the modes that the command has left on in the user's terminal.
    pub(super) async fn reset_screen(&mut self) {
        if let OutputSink::Stream(queue, Some(screen)) = self {
            // A failed write shows in the writer's state.
            let _ = queue.send((OutputStream::Stdout, screen.reset())).await;
        }
    }

    /// Prints a message on a raw terminal, after all output so far.
    pub(super) async fn print_line(&mut self, text: &str) {
        let line = format!("\r\ntidepool: {text}\r\n");
        self.write(OutputStream::Stderr, line.into()).await;
    }

    /// Lets a stream begin again. Collected output is forgotten. Written output cannot be taken
    /// back, so its last line is ended.
    pub(super) async fn restart(&mut self, target: OutputStream, has_open_line: bool) {
        match self {
            OutputSink::Collect(kept) => *kept.get_mut(target) = CollectedStream::default(),
            OutputSink::Stream(..) if has_open_line => self.write(target, b"\n".into()).await,
            OutputSink::Stream(..) => {}
        }
    }

    /// Adds a piece of output. Blocks while the reader is slow, and for ever after a failed write,
    /// which [`WriterState::wait_for_failure`] reports.
    pub(super) async fn write(&mut self, target: OutputStream, bytes: Vec<u8>) {
        match self {
            OutputSink::Stream(queue, screen) => {
                let bytes = match screen {
                    Some(screen) if target == OutputStream::Stdout => screen.pass(&bytes),
                    _ => bytes,
                };
                if queue.send((target, bytes)).await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
            OutputSink::Collect(kept) => {
                let kept = kept.get_mut(target);
                let room = MAX_COLLECTED - kept.bytes.len();
                kept.truncated |= bytes.len() > room;
                kept.bytes
                    .extend_from_slice(bytes.get(..room).unwrap_or(&bytes));
            }
        }
    }
}

impl WriterState {
    /// Waits until a write fails. Cancel-safe.
    pub(super) async fn wait_for_failure(&mut self) -> Failure {
        match &mut self.0 {
            Some(result) => {
                let ended = result.await;
                self.0 = None;
                write_failure(ended)
            }
            None => std::future::pending().await,
        }
    }

    /// Waits until everything is written, or returns the collected output.
    pub(super) async fn finish(self, sink: OutputSink) -> Result<Option<CollectedOutput>, Failure> {
        match sink {
            OutputSink::Stream(queue, _) => drop(queue),
            OutputSink::Collect(kept) => return Ok(Some(*kept)),
        }
        match self.0 {
            Some(result) => match result.await {
                Ok(Ok(())) => Ok(None),
                ended => Err(write_failure(ended)),
            },
            None => Ok(None),
        }
    }
}

fn write_failure(ended: Result<Result<(), Errno>, oneshot::error::RecvError>) -> Failure {
    match ended {
        Ok(Err(Errno::PIPE)) => Failure::broken_pipe(CLOSED_PIPE_CODE),
        Ok(Err(e)) => Failure::failed(format!(
            "cannot write the command's output: {}",
            io::Error::from(e)
        )),
        Ok(Ok(())) | Err(_) => {
            Failure::failed("cannot write the command's output: the writing thread ended")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn collected_output_over_the_limit_is_truncated() {
        let (mut sink, writing) = OutputSink::collect();
        sink.write(OutputStream::Stderr, vec![1; 10]).await;
        sink.write(OutputStream::Stdout, vec![2; MAX_COLLECTED - 1])
            .await;
        sink.write(OutputStream::Stdout, vec![3; 2]).await;
        sink.write(OutputStream::Stdout, vec![4; 2]).await;
        let kept = writing.finish(sink).await.unwrap().unwrap();
        assert_eq!(kept.stdout.bytes.len(), MAX_COLLECTED);
        assert!(kept.stdout.truncated && !kept.stderr.truncated);
        assert_eq!(kept.stdout.bytes.last(), Some(&3));
        assert_eq!(kept.stderr.bytes, [1; 10]);
    }
}
