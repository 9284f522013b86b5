//! Starts the entrypoint of a new sandbox's image, if the request to the API says so.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_basics::tasks;
use tidepool_proto::api::{CreateSandbox, ExecEvent, ExecRequest, SandboxInfo};
use tidepool_proto::turn::ExitStatus;
use tokio::sync::mpsc::{self, Receiver};

use crate::cluster::exec::ExecRelay;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::ENTRYPOINT_KEY;
use crate::operations::exec::{check_request, run_exec};
use crate::progress::{QUEUED_EVENTS, Reporter};

/// A command that fails at once has its end reported with its start, or within this time.
const EARLY_END: Duration = Duration::from_millis(100);

/// Returns the command that a request asks to run in its sandbox.
pub(crate) async fn find_entrypoint(
    host: &Host,
    request: &CreateSandbox,
    report: &Reporter,
) -> Result<Option<ExecRequest>> {
    if !request.run_entrypoint {
        return Ok(None);
    }
    let image = host.images.obtain_image(&request.image, report).await?;
    let argv = image.build_command(&[]);
    if argv.is_empty() {
        let text = format!("the image {} has no entrypoint and no command", image.name);
        return Err(HostError::invalid(text));
    }
    let command = check_request(ExecRequest {
        argv,
        background: true,
        key: ENTRYPOINT_KEY.into(),
        ..ExecRequest::default()
    })?;
    Ok(Some(command))
}

/// Starts the command, and describes the sandbox anew. After a failure, the sandbox stays.
pub(crate) async fn start_entrypoint(
    host: Arc<Host>,
    info: &SandboxInfo,
    command: ExecRequest,
) -> Result<SandboxInfo> {
    let started = async {
        let (id, (sender, events)) = (SandboxRef::from(info.id), mpsc::channel(QUEUED_EVENTS));
        if host.membership.is_none() {
            let sandbox = host.locator().find_here(&id).await?;
            tasks::spawn(run_exec(host.clone(), sandbox, command, sender));
        } else {
            // After a repeated request, the sandbox may run on another host.
            tasks::spawn(ExecRelay::new(host.clone(), id.clone(), command, sender).run());
        }
        wait_for_start(events).await?;
        host.locator().show_sandbox(&id).await
    };
    let started = started.await;
    started.map_err(|e| {
        e.context(format!(
            "{} is created, but its entrypoint failed",
            info.name
        ))
    })
}

/// Returns once the start of the command is committed. Fails if it ends at once with an error.
async fn wait_for_start(mut events: Receiver<ExecEvent>) -> Result<()> {
    let mut next = events.recv().await;
    // Without a running program the end is certain to come, however slow the host is.
    let has_ended = matches!(next, Some(ExecEvent::Started { pid: None, .. }));
    let (deadline, mut stderr) = (tokio::time::Instant::now() + EARLY_END, Vec::new());
    while let Some(event) = next {
        match event {
            ExecEvent::Error { error } => return Err(error.into()),
            ExecEvent::Exit { status, .. } if status != ExitStatus::Code(0) => {
                let (code, text) = (status.shell_code(), String::from_utf8_lossy(&stderr));
                let text = format!("it ended with code {code}: {:.500?}", text.trim());
                return Err(HostError::invalid(text));
            }
            ExecEvent::Stderr { data, .. } => stderr = STANDARD.decode(data).unwrap_or_default(),
            _ => {}
        }
        next = if has_ended || events.is_closed() {
            events.recv().await
        } else if tokio::time::Instant::now() < deadline {
            let waited = tokio::time::timeout_at(deadline, events.recv()).await;
            waited.ok().flatten()
        } else {
            None
        };
    }
    Ok(())
}
