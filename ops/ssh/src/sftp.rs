//! Holds back the replies of SFTP that confirm a change, until a checkpoint has the change. The
//! server in the sandbox, `scheduler/init/src/ssh/sftp.rs`, marks them with an empty packet.

use tidepool_host_client::calls;
use tidepool_proto::Epoch;
use tidepool_proto::api::ExecRequest;

use crate::command::Command;
use crate::login::Login;
use crate::{Result, fail};

pub(crate) struct CommitGate {
    /// That of the instance in which the server runs.
    epoch: Epoch,
    marks: MarkFilter,
}

impl CommitGate {
    /// Call it after the server's start, and before its first request.
    pub(crate) async fn new(login: &Login) -> Result<Self> {
        Ok(Self {
            epoch: read_epoch(login).await?,
            marks: MarkFilter::default(),
        })
    }

    /// Takes output of the server, and returns it without marks once the client may see it.
    pub(crate) async fn pass(&mut self, login: &Login, output: &[u8]) -> Result<Vec<u8>> {
        let (replies, has_mark) = self.marks.remove_marks(output);
        if has_mark {
            // Unlike a checkpoint, a command commits the files even if a process cannot be dumped.
            let request = ExecRequest {
                stdin: false,
                cwd: Some("/".into()),
                ..login.build_tool_request(&["stat", "/"])
            };
            Command::start(login, &request)
                .await?
                .wait_for_end()
                .await?;
            if read_epoch(login).await? != self.epoch {
                return Err(fail("the sandbox was restored during the transfer"));
            }
        }
        Ok(replies)
    }
}

async fn read_epoch(login: &Login) -> Result<Epoch> {
    let call = calls::show_sandbox(&login.to.sandbox);
    Ok(login.to.host.ask_through_failover(&call).await?.epoch)
}

/// Follows the packets in a stream that arrives in pieces of any size.
#[derive(Default)]
struct MarkFilter {
    /// The first bytes of the next packet's length.
    length: Vec<u8>,
    /// The bytes that the present packet still lacks.
    missing: usize,
}

impl MarkFilter {
    /// Returns a piece without its empty packets, and whether it had any.
    fn remove_marks(&mut self, mut piece: &[u8]) -> (Vec<u8>, bool) {
        let (mut kept, mut has_mark) = (Vec::with_capacity(piece.len()), false);
        loop {
            let (body, rest) = piece.split_at(self.missing.min(piece.len()));
            kept.extend_from_slice(body);
            self.missing -= body.len();
            let Some((byte, rest)) = rest.split_first() else {
                return (kept, has_mark);
            };
            piece = rest;
            self.length.push(*byte);
            if let Ok(length) = <[u8; 4]>::try_from(&self.length[..]) {
                self.length.clear();
                self.missing = u32::from_be_bytes(length) as usize;
                match self.missing {
                    0 => has_mark = true,
                    _ => kept.extend(length),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_found_before_its_reply_however_the_stream_is_cut() {
        let (zeros, reply): (&[u8], &[u8]) = (&[0, 0, 0, 5, 0, 0, 0, 0, 0], &[0, 0, 0, 1, 7]);
        let stream = [zeros, &[0, 0, 0, 0], reply].concat();
        for size in 1..=stream.len() {
            let (mut filter, mut passed) = (MarkFilter::default(), Vec::new());
            let mut passed_at_marks = Vec::new();
            for piece in stream.chunks(size) {
                let (kept, has_mark) = filter.remove_marks(piece);
                passed_at_marks.extend(has_mark.then_some(passed.len()));
                passed.extend(kept);
            }
            assert_eq!(passed, [zeros, reply].concat());
            assert!(matches!(passed_at_marks[..], [n] if n <= zeros.len()));
        }
    }
}
