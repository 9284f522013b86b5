//! Starts a daemon on the back end in memory, and speaks to its API.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Parser;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tidepool_basics::tasks;
use tidepool_host_client::{Call, ClientError, HostClient, calls};
use tidepool_proto::api::{ApiError, ExecEvent, ExecRequest, SandboxInfo, TurnInfo};
use tidepool_runtime::{Resources, RuntimeConfig, Shortcut, Shortcuts};
use tokio::runtime::Runtime;

use super::memory_backend::MemoryBackend;
use crate::backend::backends::Backends;
use crate::config::Config;
use crate::daemon::Daemon;
use crate::daemon::expiry::Watcher;
use crate::daemon::startup::{Foundation, Machinery, cgroup_parent, start_daemon_on};
use crate::error::Result;
use crate::run::build_runtime;
use crate::{api, clock};

/// A host with the image `empty`.
pub(super) struct Rig {
    pub(super) daemon: Arc<Daemon>,
    pub(super) client: HostClient,
    pub(super) runtime: Runtime,
    pub(super) dir: tempfile::TempDir,
}

#[derive(Debug)]
pub(super) struct Answer {
    pub(super) output: String,
    pub(super) is_replayed: bool,
    pub(super) turn: Box<TurnInfo>,
}

/// Builds a request from its JSON.
pub(super) fn parse<T: DeserializeOwned>(request: Value) -> T {
    serde_json::from_value(request).unwrap()
}

/// The back end in memory serves both kinds of isolation.
async fn open_machinery(foundation: &Foundation, _: &mut Vec<String>) -> Result<Machinery> {
    let state = &foundation.state;
    let config = RuntimeConfig {
        cgroup_parent: cgroup_parent(state),
        shortcuts: Shortcuts::without(&[Shortcut::ErofsImages]),
        ..RuntimeConfig::new(state.run(), state.root().join("runtime"))
    };
    let resources = Resources::open(config).await?;
    let backend = MemoryBackend::new(foundation.store.clone());
    Ok(Machinery {
        images: foundation.open_images(resources.shortcuts())?,
        backends: Backends::new(resources, Box::new(backend.clone()), Ok(Box::new(backend))),
        compat: Default::default(),
    })
}

impl Rig {
    pub(super) fn start() -> Self {
        clock::pause_after(Duration::ZERO);
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let config = Config::parse_from([
            "tidepool-host".to_owned(),
            format!("--state-dir={}/state", dir.path().display()),
            format!("--socket={}/socket", dir.path().display()),
            "--registries=none".to_owned(),
            "--image-gib=1".to_owned(),
        ]);
        let client = HostClient::on_socket(&config.socket);
        let runtime = build_runtime().unwrap();
        let start = async {
            let listener = api::listen(&config.socket).await?;
            let (daemon, _) = Box::pin(start_daemon_on(config, open_machinery)).await?;
            tasks::spawn(api::serve_socket(listener, daemon.clone()));
            Result::<_>::Ok(daemon)
        };
        let daemon = runtime.block_on(start).unwrap();
        let rig = Self {
            daemon,
            client,
            runtime,
            dir,
        };
        let import = json!({"name": "empty", "source": rig.make_dir("empty")});
        rig.ask(calls::import_image(&parse(import))).unwrap();
        rig
    }

    pub(super) fn make_dir(&self, name: &str) -> PathBuf {
        let dir = self.dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        dir
    }

    /// Panics unless the host itself has answered.
    pub(super) fn ask<T>(&self, call: Call<T>) -> Result<T, ApiError> {
        (self.runtime.block_on(self.client.ask(&call))).map_err(|e| match e {
            ClientError::Api { error, .. } => error,
            other => panic!("{call}: {other}"),
        })
    }

    /// Creates a sandbox with these further fields. Unless it is a group, it has the image `empty`.
    pub(super) fn create(&self, name: &str, mut fields: Value) -> Result<SandboxInfo, ApiError> {
        fields["name"] = name.into();
        if fields["image"].is_null() {
            fields["image"] = if fields["group"].is_null() {
                "empty"
            } else {
                ""
            }
            .into();
        }
        self.ask(calls::create_sandbox(&parse(fields)))
    }

    pub(super) fn list_names(&self) -> Vec<String> {
        let all = self.ask(calls::list_sandboxes()).unwrap().into_iter();
        let mut names = Vec::from_iter(all.map(|sandbox| sandbox.name));
        names.sort();
        names
    }

    /// Runs a command line with these further fields.
    pub(super) fn exec(
        &self,
        sandbox: &str,
        line: &str,
        fields: Value,
    ) -> Result<Answer, ApiError> {
        let argv = line.split(' ').map(String::from).collect();
        let request = ExecRequest {
            argv,
            ..parse(fields)
        };
        let mut events = self.ask(calls::run_exec(sandbox, &request))?;
        let mut output = Vec::new();
        let mut is_replayed = false;
        loop {
            match self.runtime.block_on(events.next_event()).unwrap() {
                ExecEvent::Started { replayed, .. } => is_replayed = replayed,
                ExecEvent::Stdout { data, .. } | ExecEvent::Stderr { data, .. } => {
                    output.extend(BASE64_STANDARD.decode(data).unwrap());
                }
                ExecEvent::Error { error } => return Err(error),
                ExecEvent::Exit { turn, .. } => {
                    let output = String::from_utf8(output).unwrap();
                    return Ok(Answer {
                        output,
                        is_replayed,
                        turn,
                    });
                }
            }
        }
    }

    /// Moves the clock on, and waits for the expiries of that time.
    pub(super) fn pass_time(&self, time: Duration) {
        let mut watcher = Watcher::new(self.daemon.host.clone());
        for step in [Duration::ZERO, time / 2, time / 2] {
            clock::pause_after(step);
            self.runtime.block_on(watcher.look_after(step));
        }
    }
}

impl Drop for Rig {
    /// On a file system other than ext4, the state directory has a mount.
    fn drop(&mut self) {
        let mount = self.dir.path().join("state/fs");
        let _ = rustix::mount::unmount(&mount, rustix::mount::UnmountFlags::DETACH);
    }
}
