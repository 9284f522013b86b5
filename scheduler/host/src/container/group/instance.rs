//! The [`Instance`] of a group. It lives while all its members do.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::select_all;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tidepool_fs::ChunkSource;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{Containers, Router, SandboxName, Traffic};
use tidepool_scheduler_core::merge::Merge;
use tokio::net::{TcpListener, TcpStream};

use crate::backend::instance::{Instance, Member, ProcessInfo, refuse_merge};
use crate::container::observed::ObservedContainer;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;

pub(super) struct GroupInstance {
    pub(super) runtime: Containers,
    /// The name of its claim.
    pub(super) name: SandboxName,
    pub(super) services: Vec<Member>,
    pub(super) default: usize,
    /// Unlike names and pids, these cannot lead to a later instance.
    pub(super) inits: Vec<OwnedFd>,
}

impl GroupInstance {
    /// Leaves out the inits that have ended.
    pub(super) fn open_inits(members: &[ObservedContainer]) -> Vec<OwnedFd> {
        let open = |member: &ObservedContainer| {
            pidfd_open(Pid::from_raw(member.init_pid as i32)?, PidfdFlags::empty()).ok()
        };
        members.iter().filter_map(open).collect()
    }

    fn find_default(&self) -> &dyn Instance {
        &*self.services[self.default].instance
    }

    fn list_instances(&self) -> Vec<&dyn Instance> {
        (self.services.iter().map(|member| &*member.instance)).collect()
    }

    /// The others must not go on: a restore takes all members back to the last checkpoint.
    fn end_survivors(&self) {
        for init in &self.inits {
            // This fails for the init that has ended.
            let _ = pidfd_send_signal(init, Signal::KILL);
        }
    }
}

#[async_trait]
impl Instance for GroupInstance {
    fn name(&self) -> &SandboxName {
        &self.name
    }

    fn list_services(&self) -> &[Member] {
        &self.services
    }

    fn is_alive(&self) -> bool {
        let is_alive = self.list_instances().into_iter().all(Instance::is_alive);
        if !is_alive {
            self.end_survivors();
        }
        is_alive
    }

    fn is_killed(&self) -> bool {
        self.list_instances().into_iter().any(Instance::is_killed)
    }

    async fn wait_for_end(&self) {
        let mut ends = Vec::new();
        for instance in self.list_instances() {
            ends.push(instance.wait_for_end());
        }
        drop(select_all(ends).await);
        self.end_survivors();
    }

    async fn pause(&self) -> Result<()> {
        Ok(self.runtime.pause(&self.name).await?)
    }

    async fn resume(&self) -> Result<()> {
        Ok(self.runtime.resume(&self.name).await?)
    }

    async fn connect(&self, port: u16) -> Result<TcpStream> {
        self.find_default().connect(port).await
    }

    async fn listen(&self, port: u16) -> Result<TcpListener> {
        self.find_default().listen(port).await
    }

    async fn find_router(&self) -> Option<Arc<Router>> {
        self.runtime.resources().find_router(&self.name).await
    }

    /// The hub keeps the port of a client, unless two services use the same.
    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64 {
        let mut most = 0;
        for instance in self.list_instances() {
            most = most.max(
                instance
                    .count_unread_bytes(listener_port, client_port)
                    .await,
            );
        }
        most
    }

    async fn has_file(&self, path: &str) -> bool {
        self.find_default().has_file(path).await
    }

    async fn apply_merge(&self, _: Merge, _: Box<dyn ChunkSource + Send>) -> Result<Merge> {
        Err(refuse_merge())
    }

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>> {
        self.find_default().list_processes().await
    }

    async fn read_usage(&self) -> Result<SandboxUsage> {
        let mut all = self.services[0].instance.read_usage().await?;
        for member in &self.services[1..] {
            let own = member.instance.read_usage().await?;
            all.cpu_us += own.cpu_us;
            all.memory_bytes += own.memory_bytes;
            all.cache_bytes += own.cache_bytes;
            all.shared_bytes += own.shared_bytes;
        }
        Ok(all)
    }

    async fn read_traffic(&self) -> Result<Traffic> {
        Ok(self.runtime.resources().read_traffic(&self.name).await?)
    }

    async fn read_free_bytes(&self) -> Result<u64> {
        self.find_default().read_free_bytes().await
    }

    fn is_memory_limit_raised(&self) -> bool {
        (self.list_instances().into_iter()).any(Instance::is_memory_limit_raised)
    }

    async fn retry_memory_limit(&self) {
        for instance in self.list_instances() {
            instance.retry_memory_limit().await;
        }
    }

    fn take_cut_calls(&self) -> Option<String> {
        let describe = |member: &Member| {
            let calls = member.instance.take_cut_calls()?;
            Some(format!("{}: {calls}", member.service.as_ref()?))
        };
        let lines = Vec::from_iter(self.services.iter().filter_map(describe));
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    fn note_moved_dir(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()> {
        let mut instances = self.list_instances().into_iter();
        instances.try_for_each(|instance| instance.note_moved_dir(from, to))
    }
}
