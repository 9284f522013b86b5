//! The [`Instance`] of a container. The host shares its kernel, and so looks inside directly.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use tidepool_basics::tasks;
use tidepool_fs::ChunkSource;
use tidepool_fs::restore::apply_edits;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{
    Containers, Process, Router, SandboxName, SandboxSpec, Traffic, count_unread_bytes, read_age,
    signs_of_life,
};
use tidepool_scheduler_core::merge::Merge;
use tokio::net::{TcpListener, TcpStream};

use crate::backend::instance::{Instance, ProcessInfo};
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, Result};
use crate::store::history::restore_error;

pub(super) struct Container {
    pub(super) runtime: Containers,
    pub(super) name: SandboxName,
    pub(super) init_pid: u32,
    pub(super) dir: SandboxDir,
    /// The mount point of its root on the host.
    pub(super) root: PathBuf,
    /// Its own memory limit, while it has a higher one.
    pub(super) due_memory_limit: Mutex<Option<u64>>,
}

#[async_trait]
impl Instance for Container {
    fn name(&self) -> &SandboxName {
        &self.name
    }

    fn is_alive(&self) -> bool {
        signs_of_life::is_alive(self.init_pid)
    }

    fn is_killed(&self) -> bool {
        signs_of_life::is_killed(self.init_pid)
    }

    async fn wait_for_end(&self) {
        signs_of_life::wait_for_end(self.init_pid).await;
    }

    async fn pause(&self) -> Result<()> {
        Ok(self.runtime.pause(&self.name).await?)
    }

    async fn resume(&self) -> Result<()> {
        Ok(self.runtime.resume(&self.name).await?)
    }

    async fn connect(&self, port: u16) -> Result<TcpStream> {
        Ok(self
            .runtime
            .resources()
            .connect_inside(&self.name, port)
            .await?)
    }

    async fn listen(&self, port: u16) -> Result<TcpListener> {
        Ok(self
            .runtime
            .resources()
            .listen_inside(&self.name, port)
            .await?)
    }

    async fn find_router(&self) -> Option<Arc<Router>> {
        self.runtime.resources().find_router(&self.name).await
    }

    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64 {
        let pid = self.init_pid;
        let count = move || count_unread_bytes(pid, listener_port, client_port);
        tasks::spawn_blocking(count).await.unwrap_or(0)
    }

    async fn has_file(&self, path: &str) -> bool {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let root = File::open(&self.root);
        root.is_ok_and(|root| openat2(root, path, flags, Mode::empty(), inside).is_ok())
    }

    async fn apply_merge(
        &self,
        merge: Merge,
        mut chunks: Box<dyn ChunkSource + Send>,
    ) -> Result<Merge> {
        let edit =
            move |root: &Path, ids| apply_edits(root, &ids, &merge, &mut *chunks).map(|()| merge);
        let edited = self
            .runtime
            .resources()
            .edit_files(&self.name, edit)
            .await?;
        edited.map_err(|e| restore_error(&e))
    }

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>> {
        let processes = self.runtime.resources().processes(&self.name).await?;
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

    async fn read_usage(&self) -> Result<SandboxUsage> {
        let usage = self.runtime.resources().read_usage(&self.name)?;
        let disk = self.dir.disk().read_usage();
        let disk = disk.context("reading the usage of a disk")?;
        Ok(SandboxUsage {
            cpu_us: usage.cpu_us,
            memory_bytes: usage.memory_bytes,
            cache_bytes: usage.cache_bytes,
            shared_bytes: usage.shared_bytes,
            disk_bytes: disk.map_or(0, |disk| disk.used),
        })
    }

    async fn read_traffic(&self) -> Result<Traffic> {
        Ok(self.runtime.resources().read_traffic(&self.name).await?)
    }

    async fn read_free_bytes(&self) -> Result<u64> {
        let disk = rustix::fs::statvfs(self.dir.upper());
        let disk = disk.context("reading the sandbox's free space")?;
        Ok(disk.f_bavail * disk.f_frsize)
    }

    async fn change_limits(&self, spec: &SandboxSpec) -> Result<()> {
        let resources = self.runtime.resources();
        resources.change_limits(&self.name, spec).await?;
        *self.due_memory_limit.lock() = resources.read_due_memory_limit(&self.name);
        self.retry_memory_limit().await;
        Ok(())
    }

    fn is_memory_limit_raised(&self) -> bool {
        self.due_memory_limit.lock().is_some()
    }

    fn take_cut_calls(&self) -> Option<String> {
        self.runtime.take_cut_calls(&self.name)
    }

    async fn retry_memory_limit(&self) {
        let Some(limit) = *self.due_memory_limit.lock() else {
            return;
        };
        let sandbox = &self.name;
        match self
            .runtime
            .resources()
            .lower_memory_limit(sandbox, limit)
            .await
        {
            Ok(true) => *self.due_memory_limit.lock() = None,
            Ok(false) => {}
            Err(error) => tracing::warn!(%sandbox, %error, "cannot lower a memory limit"),
        }
    }

    fn note_moved_dir(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()> {
        Ok(self
            .runtime
            .resources()
            .note_moved_layers(&self.name, &from.0, &to.0)?)
    }
}
