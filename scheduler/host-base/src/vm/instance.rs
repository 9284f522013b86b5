//! The [`Instance`] of a microVM. For each look inside, the host asks the guest's agent.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tidepool_fs::restore::fetch_contents;
use tidepool_fs::{ChunkSource, SourceError};
use tidepool_guest::edits::Edits;
use tidepool_guest::messages::{Activity, Process, Request, tame_line};
use tidepool_proto::ChunkName;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{
    Resources, Router, SandboxName, SandboxSpec, Traffic, count_unread_bytes, signs_of_life,
};
use tidepool_scheduler_core::merge::Merge;
use tokio::net::{TcpListener, TcpStream};

use crate::backend::describe_missing_step;
use crate::backend::instance::{Instance, Interior, Member, ProcessInfo};
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, HostError, Result};
use crate::store::history::restore_error;
use crate::vm::console::explain_end;
use crate::vm::guest::Guest;
use crate::vm::link::Chunks;

/// Stands for the unread bytes of a guest that cannot tell.
const UNKNOWN_BYTES: u32 = u32::MAX;
/// One loop reads the CPU time of all sandboxes, and a guest that hangs must not stop that loop.
const BUSY_QUERY_TIME: Duration = Duration::from_secs(5);

pub(super) struct MicroVm {
    pub(super) resources: Resources,
    pub(super) name: SandboxName,
    pub(super) guest: Arc<Guest>,
    pub(super) member: Member,
}

pub(super) struct GuestInterior {
    pub(super) guest: Arc<Guest>,
}

/// Notes the chunks that pass.
struct NotingSource<'a>(&'a mut dyn ChunkSource, &'a mut HashSet<ChunkName>);

impl ChunkSource for NotingSource<'_> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        self.1.extend(names);
        self.0.get(names)
    }
}

#[async_trait]
impl Instance for MicroVm {
    fn name(&self) -> &SandboxName {
        &self.name
    }

    fn list_members(&self) -> &[Member] {
        std::slice::from_ref(&self.member)
    }

    fn is_alive(&self) -> bool {
        signs_of_life::is_alive(self.guest.vm.pid())
    }

    fn is_killed(&self) -> bool {
        signs_of_life::is_killed(self.guest.vm.pid())
    }

    async fn wait_for_end(&self) {
        signs_of_life::wait_for_end(self.guest.vm.pid()).await;
    }

    fn explain_end(&self) -> Option<String> {
        explain_end(&self.guest.vm.read_log())
    }

    async fn pause(&self) -> Result<()> {
        self.guest.set_paused(true).await
    }

    async fn resume(&self) -> Result<()> {
        self.guest.set_paused(false).await
    }

    async fn filter_traffic(&self) -> Result<Option<Arc<Router>>> {
        Ok(self.resources.filter_traffic(&self.name).await?)
    }

    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64 {
        let count = move |guest: &Guest| {
            Ok(count_unread_bytes(
                guest.vm.pid(),
                listener_port,
                client_port,
            ))
        };
        let unsent = self.guest.work(count).await.unwrap_or(0);
        match self
            .guest
            .ask(Request::CountUnread {
                listener_port,
                client_port,
            })
            .await
        {
            Err(_) if self.is_killed() => 0,
            inside => unsent + u64::from(inside.unwrap_or(UNKNOWN_BYTES)),
        }
    }

    async fn apply_merge(
        &self,
        merge: Merge,
        mut chunks: Box<dyn ChunkSource + Send>,
    ) -> Result<Merge> {
        let applied = self.guest.work(move |guest| {
            let mut needed = HashSet::new();
            let noted = fetch_contents(&merge.edits, &mut NotingSource(&mut *chunks, &mut needed));
            noted.map_err(|e| restore_error(&e))?;
            let request = Request::Edit(Edits::encode(&merge));
            guest
                .call(&request, Chunks::Served(&needed, &mut *chunks))
                .map(|()| merge)
        });
        applied.await
    }

    async fn read_usage(&self) -> Result<SandboxUsage> {
        let usage = self.resources.read_usage(&self.name)?;
        let disk = self.guest.vm.open_disk().and_then(|disk| disk.metadata());
        Ok(SandboxUsage {
            cpu_us: usage.cpu_us,
            memory_bytes: usage.memory_bytes,
            cache_bytes: usage.cache_bytes,
            shared_bytes: usage.shared_bytes,
            disk_bytes: disk.context("reading the usage of a disk")?.blocks() * 512,
        })
    }

    /// QEMU and the guest's kernel use some CPU also while no program runs.
    async fn read_busy_us(&self) -> Result<u64> {
        let asked = self.guest.ask(Request::ReadActivity { known: None });
        let answer = tokio::time::timeout(BUSY_QUERY_TIME, asked).await;
        let activity: Activity = answer.map_err(HostError::caused_by)??;
        match activity.cpu_us {
            Some(cpu_us) => Ok(cpu_us),
            None => Ok(self.read_usage().await?.cpu_us),
        }
    }

    async fn read_traffic(&self) -> Result<Traffic> {
        Ok(self.resources.read_traffic(&self.name).await?)
    }

    async fn read_free_bytes(&self) -> Result<u64> {
        let free: u64 = self.guest.ask(Request::ReadFreeBytes).await?;
        Ok(free.min(self.guest.identity.shape.disk_bytes))
    }

    async fn change_limits(&self, _spec: &SandboxSpec) -> Result<()> {
        Err(describe_missing_step("change_limits"))
    }

    fn is_memory_limit_raised(&self) -> bool {
        false
    }

    async fn retry_memory_limit(&self) {}

    fn take_cut_calls(&self) -> Option<String> {
        None
    }

    /// QEMU has its files by mounts, which follow a rename.
    fn note_moved_dir(&self, _: &SandboxDir, _: &SandboxDir) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Interior for GuestInterior {
    async fn connect(&self, port: u16) -> Result<TcpStream> {
        self.guest.connect(port).await
    }

    async fn listen(&self, port: u16) -> Result<TcpListener> {
        let listener = self.guest.vm.listen(port)?;
        self.guest.forward_port(port).await?;
        let listener = listener.set_nonblocking(true).map(|()| listener);
        listener
            .and_then(TcpListener::from_std)
            .context("using a listener")
    }

    async fn has_file(&self, path: &str) -> bool {
        !self.guest.is_paused()
            && self
                .guest
                .ask(Request::HasFile { path: path.into() })
                .await
                .unwrap_or(false)
    }

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>> {
        let processes: Vec<Process> = self.guest.ask(Request::ListProcesses).await?;
        let describe = |Process { pid, command, age }| ProcessInfo {
            pid,
            argv: vec![tame_line(&command)],
            age,
        };
        Ok(processes.into_iter().map(describe).collect())
    }
}
