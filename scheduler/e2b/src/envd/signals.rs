//! Signals for the commands behind processes and watchers.

use std::time::{Duration, Instant};

use tidepool_host_client::calls;
use tidepool_proto::api::JobInfo;

use crate::commit::commit_state;
use crate::error::{Code, Result, allow};
use crate::sandbox::Sandbox;

/// The longest wait for a killed process to end.
const DEATH_TIME: Duration = Duration::from_secs(5);
const DEATH_POLL: Duration = Duration::from_millis(10);

/// Signals a command, then takes a checkpoint so that no restore undoes the signal.
pub(super) async fn send_signal(sandbox: &Sandbox, job: &JobInfo, signal: u8) -> Result<()> {
    loop {
        let epoch = sandbox.read_info().await?.epoch;
        let call = calls::signal_exec(&sandbox.id, &job.request.key, signal);
        allow(Code::NotFound, sandbox.ask(call).await)?;
        if i32::from(signal) == libc::SIGKILL {
            wait_for_death(sandbox, job).await?;
        }
        commit_state(sandbox).await?;
        // A new epoch means a restore, which may have lost the signal.
        if sandbox.read_info().await?.epoch == epoch {
            return Ok(());
        }
    }
}

/// Gives a killed process a moment to end. Its turn may end much later, if nobody reads its output.
async fn wait_for_death(sandbox: &Sandbox, job: &JobInfo) -> Result<()> {
    let until = Instant::now() + DEATH_TIME;
    while sandbox.list_jobs().await?.iter().any(|j| j.pid == job.pid) && Instant::now() < until {
        tokio::time::sleep(DEATH_POLL).await;
    }
    Ok(())
}
