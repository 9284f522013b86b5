//! Requests to one running container. The host shares its kernel, and so looks inside directly.

use std::fs::File;
use std::path::PathBuf;

use async_trait::async_trait;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use tidepool_basics::tasks;
use tidepool_runtime::{
    Containers, InputPipe, Process, Resources, SandboxName, SandboxSpec, read_age,
};
use tokio::net::{TcpListener, TcpStream};

use crate::backend::instance::{Interior, ProcessInfo};
use crate::error::Result;

pub(crate) struct Container {
    pub(crate) runtime: Containers,
    pub(crate) name: SandboxName,
    pub(crate) init_pid: u32,
    /// The mount point of its root on the host.
    pub(crate) root: PathBuf,
    /// Its own memory limit, while it has a higher one.
    pub(crate) due_memory_limit: Mutex<Option<u64>>,
    /// Why `own_size` does not reach most of its programs.
    pub(crate) size_gap: Option<&'static str>,
}

#[async_trait]
impl Interior for Container {
    async fn connect(&self, port: u16) -> Result<TcpStream> {
        Ok(self.resources().connect_inside(&self.name, port).await?)
    }

    async fn listen(&self, port: u16) -> Result<TcpListener> {
        Ok(self.resources().listen_inside(&self.name, port).await?)
    }

    async fn has_file(&self, path: &str) -> bool {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let root = File::open(&self.root);
        root.is_ok_and(|root| openat2(root, path, flags, Mode::empty(), inside).is_ok())
    }

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>> {
        let processes = self.resources().processes(&self.name).await?;
        let describe = |process: Process| {
            Some(ProcessInfo {
                pid: process.inside_pid.unsigned_abs(),
                age: read_age(process.pid)?,
                argv: process.cmdline,
            })
        };
        let describe_all = move || processes.into_iter().filter_map(describe).collect();
        Ok(tasks::spawn_blocking(describe_all).await?)
    }

    async fn open_input(&self, pid: u32) -> Option<InputPipe> {
        (self.runtime.open_input(&self.name, self.init_pid, pid)).await
    }
}

impl Container {
    fn resources(&self) -> &Resources {
        self.runtime.resources()
    }

    pub(crate) async fn change_limits(&self, spec: &SandboxSpec) -> Result<()> {
        self.resources().change_limits(&self.name, spec).await?;
        *self.due_memory_limit.lock() = self.resources().read_due_memory_limit(&self.name);
        self.retry_memory_limit().await;
        Ok(())
    }

    pub(crate) async fn retry_memory_limit(&self) {
        let Some(limit) = *self.due_memory_limit.lock() else {
            return;
        };
        let sandbox = &self.name;
        match self.resources().lower_memory_limit(sandbox, limit).await {
            Ok(true) => *self.due_memory_limit.lock() = None,
            Ok(false) => {}
            Err(error) => tracing::warn!(%sandbox, %error, "cannot lower a memory limit"),
        }
    }
}
