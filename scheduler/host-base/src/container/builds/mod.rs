//! Runs each command of a build in a container of its own, which the store does not know. All of it
//! runs on the build's thread. See `docs/design/72-builds.md`.

mod download;
mod workspace;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tidepool_builder::{
    BuildError, Command, Download, Executor, MountSource, ONLY_ENTRY, Outcome, Stream,
};
use tidepool_fs::TreeKind;
use tidepool_proto::api::BuildEvent;
use tidepool_proto::{ErrorReason, TreeId};
use tidepool_runtime::{
    ErrorKind as InitErrorKind, ExitStatus, HostMount, JobEvent, JobRequest, Key, MemoryMount,
    MemorySource, Network, SandboxError, SandboxName, SandboxSpec, WITHOUT_LOGIN,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::download::fetch_url;
use self::workspace::{HOSTNAME, Workspace, remove_network_files};
use crate::container::host::ContainerHost;
use crate::error::{Context, HostError, Result};

type BuildResult<T> = Result<T, BuildError>;
type Output<'a> = &'a mut dyn FnMut(Stream, &[u8]) -> BuildResult<()>;

pub(super) struct ContainerExecutor {
    host: Arc<ContainerHost>,
    spec: SandboxSpec,
    init_key: Key,
    client: mpsc::Sender<BuildEvent>,
    workspace: Option<Workspace>,
}

/// The mounts of one command.
#[derive(Default)]
struct Mounts {
    on_disk: Vec<HostMount>,
    in_memory: Vec<MemoryMount>,
    trees: Vec<(usize, PathBuf)>,
}

impl ContainerExecutor {
    pub(super) fn new(
        host: Arc<ContainerHost>,
        spec: SandboxSpec,
        client: mpsc::Sender<BuildEvent>,
    ) -> Self {
        Self {
            spec: SandboxSpec {
                hostname: HOSTNAME.into(),
                ..host.limits.complete(spec, 0)
            },
            host,
            init_key: rand::random(),
            client,
            workspace: None,
        }
    }

    async fn take_workspace(&mut self, files: TreeId) -> Result<Workspace> {
        if let Some(workspace) = self.workspace.take().filter(|w| w.can_run_on(files)) {
            return Ok(workspace);
        }
        self.spec.validate()?;
        let limit = self.spec.disk_bytes.unwrap_or(self.host.limits.disk_bytes);
        Workspace::create(&self.host, files, limit).await
    }

    async fn provide_mounts(&self, command: &Command, scratch: &Path) -> Result<Mounts> {
        let mut mounts = Mounts::default();
        for (index, mount) in command.mounts.iter().cloned().enumerate() {
            let (target, read_only) = (mount.target, !mount.is_writable);
            let source = match mount.source {
                MountSource::Tmpfs { max_bytes } => MemorySource::Directory { max_bytes },
                MountSource::File {
                    content,
                    mode,
                    owner,
                } => MemorySource::File {
                    content,
                    mode,
                    owner,
                },
                MountSource::Tree(tree) => {
                    let dir = scratch.join(index.to_string());
                    let restored = self.host.store.restore_tree(tree, &dir, TreeKind::Image);
                    restored
                        .await
                        .context(format!("writing the mount {target} to the build's disk"))?;
                    let source = dir.join(ONLY_ENTRY);
                    mounts.on_disk.push(HostMount {
                        source,
                        target: target.into(),
                        read_only,
                    });
                    mounts.trees.push((index, dir));
                    continue;
                }
            };
            mounts.in_memory.push(MemoryMount {
                target,
                read_only,
                source,
            });
        }
        Ok(mounts)
    }

    async fn run_container(
        &self,
        workspace: &mut Workspace,
        command: &Command,
        output: Output<'_>,
    ) -> BuildResult<Outcome> {
        let layers = workspace.add_layer()?;
        let mounts = self.provide_mounts(command, &workspace.scratch()).await?;
        let (runtime, name) = (&self.host.runtime, &workspace.name);
        let used_before = workspace.count_used_bytes()?;
        let spec = SandboxSpec {
            network: if command.has_network {
                self.spec.network
            } else {
                Network::None
            },
            mounts: mounts.on_disk,
            ..self.spec.clone()
        };
        let watch =
            runtime.create_for_build(name, &spec, &layers, &self.init_key, mounts.in_memory);
        let watch = watch.await.map_err(HostError::from)?;
        let exit_code = tokio::select! {
            ended = self.follow_job(name, command, output) => ended,
            () = self.client.closed() => Err(BuildError::cancelled()),
        };
        let oom_kills = runtime
            .resources()
            .count_oom_kills(name)
            .unwrap_or_default();
        runtime.destroy(name).await.map_err(HostError::from)?;
        let (exit_code, mut notes) = (exit_code?, watch.finish());
        if oom_kills > 0 {
            notes.push("a process was killed for lack of memory; raise --memory".into());
        }
        remove_network_files(&layers.upper).context("removing the container's network files")?;
        self.check_space(workspace.count_used_bytes()?.saturating_sub(used_before))?;
        Ok(Outcome {
            exit_code,
            changes: layers.upper,
            mounted: mounts.trees,
            notes,
        })
    }

    /// The store may share this host's disk.
    fn check_space(&self, bytes: u64) -> Result<()> {
        self.host
            .disks
            .space
            .promise(bytes, "the result of the step")
            .map(drop)
    }

    /// Returns the status as a shell would.
    async fn follow_job(
        &self,
        name: &SandboxName,
        command: &Command,
        output: Output<'_>,
    ) -> BuildResult<u8> {
        // The builder waits for its client, which it may not do within a future.
        let mut pass = |stream, data: &[u8]| tokio::task::block_in_place(|| output(stream, data));
        let without_login = (!command.is_login).then(|| WITHOUT_LOGIN.as_bytes().to_vec());
        let request = JobRequest {
            job: "command".into(),
            argv: command
                .argv
                .iter()
                .cloned()
                .map(String::into_bytes)
                .collect(),
            env: command.env.iter().cloned().chain(without_login).collect(),
            cwd: Some(command.cwd.clone().into_bytes()),
            user: Some(command.user.clone()),
            ..JobRequest::default()
        };
        let spawned = async {
            self.host.runtime.start(name).await?;
            self.host
                .runtime
                .build_init_client(name, &self.init_key)?
                .spawn(request)
                .await
        };
        let mut job = match spawned.await {
            Err(SandboxError::Refused {
                kind: kind @ (InitErrorKind::ProgramNotFound | InitErrorKind::ProgramNotExecutable),
                text,
            }) => {
                pass(Stream::Stderr, format!("tidepool: {text}\n").as_bytes())?;
                return Ok(if kind == InitErrorKind::ProgramNotFound {
                    127
                } else {
                    126
                });
            }
            job => job.map_err(HostError::from)?,
        };
        while let Some(event) = job.events.recv().await {
            match event {
                JobEvent::Stdout { data, .. } => pass(Stream::Stdout, &data)?,
                JobEvent::Stderr { data, .. } => pass(Stream::Stderr, &data)?,
                JobEvent::Lost { .. } => pass(Stream::Stderr, b"\ntidepool: output was lost\n")?,
                JobEvent::Exited {
                    status: ExitStatus::Code(code),
                    ..
                } => return Ok(code as u8),
                JobEvent::Exited {
                    status: ExitStatus::Signal(signal),
                    ..
                } => return Ok((128 + signal) as u8),
                JobEvent::Refused(_) | JobEvent::Disconnected(_) => break,
            }
        }
        let text = "the container of the command has ended; build again";
        Err(HostError::unavailable(ErrorReason::Interrupted, text).into())
    }

    async fn download_inside(
        &self,
        workspace: &mut Workspace,
        download: &Download<'_>,
    ) -> Result<PathBuf> {
        let (layers, dir) = (workspace.add_layer()?, workspace.scratch().join("download"));
        std::fs::create_dir(&dir).context("making a directory on the build's disk")?;
        let (runtime, name, daemon) = (&self.host.runtime, &workspace.name, Handle::current());
        let created =
            runtime.create_for_build(name, &self.spec, &layers, &self.init_key, Vec::new());
        let (_watch, file, client) = (created.await?, dir.join(ONLY_ENTRY), &self.client);
        let outbound = &self.host.outbound;
        let fetched = runtime.resources().run_in_network(name, || {
            let own = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            own.context("preparing the download")?.block_on(async {
                tokio::select! {
                    fetched = fetch_url(download, &file, outbound, daemon) => fetched,
                    () = client.closed() => Err(BuildError::cancelled().error.into()),
                }
            })
        });
        runtime.destroy(name).await?;
        fetched??;
        self.check_space(workspace.count_used_bytes()?)?;
        Ok(dir)
    }
}

impl Executor for ContainerExecutor {
    fn run_command(
        &mut self,
        files: TreeId,
        command: &Command,
        output: Output<'_>,
    ) -> BuildResult<Outcome> {
        Handle::current().block_on(async {
            let mut workspace = self.take_workspace(files).await?;
            let outcome = self.run_container(&mut workspace, command, output).await;
            self.workspace = Some(workspace);
            self.check_files().and(outcome)
        })
    }

    fn check_files(&self) -> BuildResult<()> {
        Ok(self.workspace.as_ref().map_or(Ok(()), Workspace::probe)?)
    }

    fn keep_files(&mut self, files: TreeId) {
        if let Some(workspace) = &mut self.workspace {
            workspace.files = Some(files);
        }
    }

    fn download(&mut self, files: TreeId, download: &Download<'_>) -> BuildResult<PathBuf> {
        Handle::current().block_on(async {
            let mut workspace = self.take_workspace(files).await?;
            let dir = self.download_inside(&mut workspace, download).await?;
            self.workspace = Some(workspace);
            Ok(dir)
        })
    }
}
