//! `exec -d` and `run -d`: starts a background command, and does not wait for its end.

use tidepool_host_client::calls;
use tidepool_proto::exec_output::{OutputReader, ReadEvent};

use super::Exec;
use crate::failure::Failure;
use crate::human;

/// Returns 0 once a checkpoint holds the command, or a shell's exit code if it cannot start.
pub(super) async fn start_in_background(exec: &Exec) -> Result<u8, Failure> {
    let call = calls::run_exec(&exec.sandbox, &exec.request);
    let mut events = exec.client.ask_keyed(&call).await?;
    let (mut reader, mut complaint) = (OutputReader::default(), Vec::new());
    loop {
        for event in exec.read_events(&mut events, &mut reader, None).await? {
            match event {
                ReadEvent::Started { pid, replayed } if pid.is_some() || replayed => return Ok(0),
                // Without a process, the only output is the reason.
                ReadEvent::Output(_, bytes) => complaint.extend(bytes),
                ReadEvent::Exit { status, .. } => {
                    let why = String::from_utf8_lossy(&complaint);
                    let why = why.trim().trim_start_matches("tidepool: ");
                    exec.ui.warn(&human::escape(why));
                    return Ok(status.shell_code());
                }
                ReadEvent::Error(error) => return Err(exec.explain_refusal(error)),
                _ => {}
            }
        }
    }
}
