//! The sandbox in which the commands of a build run. It is reached through the host's API.
//!
//! Consecutive commands share a sandbox. Its annotation is a lease, which the build renews: if the
//! build dies with its host, [`remove_abandoned_sandboxes`] removes the sandbox later.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tidepool_host_client::{Call, ClientError, HostClient, calls};
use tidepool_proto::api::{BuildEvent, BuildImage, CreateSandbox, ExecEvent, ExecRequest};
use tidepool_proto::turn::ExitStatus;
use tidepool_proto::{ErrorKind, TreeId};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::{BuildError, Result};
use crate::store::Layer;

const LEASE: Duration = Duration::from_secs(15 * 60);
const RENEWAL_PAUSE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Lease {
    build_until_s: u64,
}

fn read_clock_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn encode_lease() -> String {
    let build_until_s = read_clock_s() + LEASE.as_secs();
    serde_json::to_string(&Lease { build_until_s }).expect("a lease is a number")
}

async fn renew_lease(host: HostClient, sandbox: String) {
    loop {
        tokio::time::sleep(RENEWAL_PAUSE).await;
        // A renewal that fails is made up for by the next one.
        if let Ok(mut annotation) = host.ask(&calls::read_annotation(&sandbox)).await {
            annotation.text = encode_lease();
            let renewal = calls::replace_annotation(&sandbox, &annotation);
            let _ = host.ask(&renewal).await;
        }
    }
}

/// Removes the sandboxes of builds that have died.
pub async fn remove_abandoned_sandboxes(host: &HostClient) -> std::result::Result<(), ClientError> {
    for annotation in host.ask(&calls::list_annotations()).await? {
        let lease = serde_json::from_str::<Lease>(&annotation.text);
        if lease.is_ok_and(|lease| lease.build_until_s < read_clock_s()) {
            let removal = calls::remove_sandbox(&annotation.sandbox, true);
            host.ask(&removal).await?;
        }
    }
    Ok(())
}

struct BuildSandbox {
    name: String,
    /// The files that it has now. `None` if it must not run another command.
    files: Option<TreeId>,
    has_network: bool,
    renewal: JoinHandle<()>,
}

pub(crate) struct Runner<'a> {
    host: &'a HostClient,
    runtime: Handle,
    request: &'a BuildImage,
    events: &'a mpsc::Sender<BuildEvent>,
    sandbox: Option<BuildSandbox>,
}

impl<'a> Runner<'a> {
    pub(crate) fn new(
        host: &'a HostClient,
        request: &'a BuildImage,
        events: &'a mpsc::Sender<BuildEvent>,
    ) -> Self {
        Self {
            host,
            runtime: Handle::current(),
            request,
            events,
            sandbox: None,
        }
    }

    /// Sends an event to the client. Fails if the client is gone, which ends the build.
    pub(crate) fn tell(&self, event: BuildEvent) -> Result<()> {
        self.events
            .blocking_send(event)
            .map_err(|_| describe_cancellation())
    }

    fn ask<T>(&self, call: &Call<T>) -> Result<T> {
        Ok(self.runtime.block_on(self.host.ask(call))?)
    }

    /// Runs a command on the files of `layer`. Returns the sandbox, whose newest checkpoint has
    /// the result.
    pub(crate) fn run_command(
        &mut self,
        layer: &Layer,
        command: &ExecRequest,
        has_network: bool,
    ) -> Result<String> {
        let name = self.provide_sandbox(layer, has_network)?;
        let mut events = self.ask(&calls::run_exec(&name, command))?;
        let mut undecoded = [Vec::new(), Vec::new()];
        let status = loop {
            let event = self.runtime.block_on(async {
                tokio::select! {
                    event = events.next_event() => event.map_err(BuildError::from),
                    () = self.events.closed() => Err(describe_cancellation()),
                }
            });
            let (stream, data) = match event? {
                ExecEvent::Stdout { data, .. } => (&mut undecoded[0], data),
                ExecEvent::Stderr { data, .. } => (&mut undecoded[1], data),
                ExecEvent::Error { error } => return Err(error.into()),
                ExecEvent::Exit { status, .. } => break status,
                ExecEvent::Started { .. } => continue,
            };
            stream.extend(STANDARD.decode(data).unwrap_or_default());
            let text = take_text(stream);
            self.tell(BuildEvent::Output { text })?;
        };
        if status != ExitStatus::Code(0) {
            let code = status.shell_code();
            return Err(BuildError {
                exit_code: Some(code),
                ..BuildError::invalid(format!("the command ended with status {code}"))
            });
        }
        Ok(name)
    }

    /// Lets the next command use the sandbox, unless the last one has left processes in it.
    pub(crate) fn keep_sandbox(&mut self, name: &str, files: TreeId) -> Result<()> {
        let info = self.ask(&calls::show_sandbox(name))?;
        let Some(newest) = info.checkpoint.filter(|_| info.lacks_processes.is_none()) else {
            return Ok(());
        };
        let checkpoint = self.ask(&calls::show_checkpoint(name, &newest.to_string()))?;
        if let Some(sandbox) = &mut self.sandbox {
            sandbox.files = checkpoint.process_tree.is_none().then_some(files);
        }
        Ok(())
    }

    fn provide_sandbox(&mut self, layer: &Layer, has_network: bool) -> Result<String> {
        if let Some(sandbox) = &mut self.sandbox
            && sandbox.files.take() == Some(layer.tree)
            && sandbox.has_network == has_network
        {
            return Ok(sandbox.name.clone());
        }
        self.remove_sandbox();
        let name = format!("build-{}", hex::encode(rand::random::<[u8; 8]>()));
        self.ask(&calls::create_sandbox(&CreateSandbox {
            name: name.clone(),
            image: layer.image.clone(),
            network: has_network,
            private_networks: has_network && self.request.private_networks,
            memory_bytes: self.request.memory_bytes,
            disk_bytes: self.request.disk_bytes,
            // Overrides the daemon's rules, by which a turn could leave changed files out.
            ignore: vec!["!*".into()],
            annotation: encode_lease(),
            ..CreateSandbox::default()
        }))?;
        let renewal = renew_lease(self.host.clone(), name.clone());
        self.sandbox = Some(BuildSandbox {
            name: name.clone(),
            files: None,
            has_network,
            renewal: self.runtime.spawn(renewal),
        });
        Ok(name)
    }

    fn remove_sandbox(&mut self) {
        let Some(sandbox) = self.sandbox.take() else {
            return;
        };
        sandbox.renewal.abort();
        if let Err(error) = self.ask(&calls::remove_sandbox(&sandbox.name, true)) {
            tracing::warn!(sandbox = sandbox.name, %error, "cannot remove a build's sandbox");
        }
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        // During a panic the runtime may be gone. The lease then ends the sandbox.
        match &self.sandbox {
            Some(sandbox) if std::thread::panicking() => sandbox.renewal.abort(),
            _ => self.remove_sandbox(),
        }
    }
}

fn describe_cancellation() -> BuildError {
    BuildError::new(ErrorKind::Failed, "the client of the build is gone")
}

/// Takes the bytes as text, but for a character at their end that is not complete yet.
fn take_text(bytes: &mut Vec<u8>) -> String {
    let last = bytes.utf8_chunks().last().map_or(&[][..], |c| c.invalid());
    let is_cut = std::str::from_utf8(last).is_err_and(|e| e.error_len().is_none());
    let rest = bytes.split_off(bytes.len() - if is_cut { last.len() } else { 0 });
    String::from_utf8_lossy(&std::mem::replace(bytes, rest)).into_owned()
}
