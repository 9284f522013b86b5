//! The [`Instance`] of a sandbox's containers. It lives while all of them do.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use futures::future::select_all;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tidepool_basics::tasks;
use tidepool_fs::ChunkSource;
use tidepool_fs::restore::apply_edits;
use tidepool_inspector::{Inspector, SandboxSlot};
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{
    Containers, Router, SandboxName, SandboxSpec, Traffic, count_unread_bytes, signs_of_life,
};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;
use tidepool_scheduler_core::merge::Merge;

use crate::backend::instance::{Instance, Member};
use crate::container::group::members::apply_own_limits;
use crate::container::layout::Layout;
use crate::container::member::requests::Container;
use crate::container::observed::ObservedSandbox;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, Result};
use crate::store::history::restore_error;

/// A disk has the ids of a sandbox as its programs see them. Only its mounts shift them.
const IDS_ON_DISK: std::ops::Range<u32> = 0..1 << 16;

pub(super) struct ContainerInstance {
    runtime: Containers,
    claim: SandboxName,
    dir: SandboxDir,
    layout: Layout,
    inspector: Weak<Inspector>,
    slots: Vec<SandboxSlot>,
    members: Vec<Member>,
    containers: Vec<Arc<Container>>,
    /// The inits, if there are several. Unlike pids, these cannot lead to a later instance.
    inits: Vec<OwnedFd>,
}

impl ContainerInstance {
    pub(super) fn new(
        observed: &ObservedSandbox,
        members: Vec<Member>,
        containers: Vec<Arc<Container>>,
    ) -> Self {
        let open_init = |own: &Arc<Container>| {
            pidfd_open(Pid::from_raw(own.init_pid as i32)?, PidfdFlags::empty()).ok()
        };
        let several = containers.iter().filter(|_| members.len() > 1);
        Self {
            runtime: observed.host.runtime.clone(),
            claim: observed.claim.clone(),
            dir: observed.files.dir.clone(),
            layout: observed.layout.clone(),
            inspector: Arc::downgrade(&observed.host.inspector),
            slots: observed.members.iter().map(|own| own.slot).collect(),
            inits: several.filter_map(open_init).collect(),
            members,
            containers,
        }
    }

    fn list_init_pids(&self) -> Vec<u32> {
        self.containers.iter().map(|own| own.init_pid).collect()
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
impl Instance for ContainerInstance {
    fn name(&self) -> &SandboxName {
        &self.claim
    }

    fn list_members(&self) -> &[Member] {
        &self.members
    }

    fn is_alive(&self) -> bool {
        let is_alive = (self.containers.iter()).all(|own| signs_of_life::is_alive(own.init_pid));
        if !is_alive {
            self.end_survivors();
        }
        is_alive
    }

    fn is_killed(&self) -> bool {
        (self.containers.iter()).any(|own| signs_of_life::is_killed(own.init_pid))
    }

    async fn wait_for_end(&self) {
        let mut ends = Vec::new();
        for pid in self.list_init_pids() {
            ends.push(Box::pin(signs_of_life::wait_for_end(pid)));
        }
        drop(select_all(ends).await);
        self.end_survivors();
    }

    async fn pause(&self) -> Result<()> {
        Ok(self.runtime.pause(&self.claim).await?)
    }

    async fn resume(&self) -> Result<()> {
        Ok(self.runtime.resume(&self.claim).await?)
    }

    async fn filter_traffic(&self) -> Result<Option<Arc<Router>>> {
        Ok(self.runtime.resources().filter_traffic(&self.claim).await?)
    }

    /// The hub of a group keeps the port of a client, unless two services use the same port.
    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64 {
        let pids = self.list_init_pids().into_iter();
        let counts = pids.map(move |pid| count_unread_bytes(pid, listener_port, client_port));
        let most = tasks::spawn_blocking(move || counts.max()).await;
        most.ok().flatten().unwrap_or(0)
    }

    fn check_merge(&self, merge: &Merge) -> Result<()> {
        self.layout.split_merge(merge).map(drop)
    }

    async fn apply_merge(
        &self,
        merge: Merge,
        mut chunks: Box<dyn ChunkSource + Send>,
    ) -> Result<Merge> {
        for (position, part) in self.layout.split_merge(&merge)? {
            let edit = move |root: &Path, ids: std::ops::Range<u32>| {
                apply_edits(root, &ids, &part, &mut *chunks).map(|()| chunks)
            };
            let edited = match position {
                Some(at) => {
                    let name = &self.containers[at].name;
                    self.runtime.resources().edit_files(name, edit).await?
                }
                None => {
                    let volumes = self.dir.upper().join(VOLUMES_DIR);
                    tasks::spawn_blocking(move || edit(&volumes, IDS_ON_DISK)).await?
                }
            };
            chunks = edited.map_err(|e| restore_error(&e))?;
        }
        Ok(merge)
    }

    async fn read_usage(&self) -> Result<SandboxUsage> {
        let disk = self.dir.disk().read_usage();
        let disk = disk.context("reading the usage of a disk")?;
        let mut all = SandboxUsage {
            disk_bytes: disk.map_or(0, |disk| disk.used),
            ..SandboxUsage::default()
        };
        for container in &self.containers {
            let own = self.runtime.resources().read_usage(&container.name)?;
            all.cpu_us += own.cpu_us;
            all.memory_bytes += own.memory_bytes;
            all.cache_bytes += own.cache_bytes;
            all.shared_bytes += own.shared_bytes;
        }
        Ok(all)
    }

    async fn read_traffic(&self) -> Result<Traffic> {
        Ok(self.runtime.resources().read_traffic(&self.claim).await?)
    }

    async fn read_free_bytes(&self) -> Result<u64> {
        let disk = rustix::fs::statvfs(self.dir.upper());
        let disk = disk.context("reading the sandbox's free space")?;
        Ok(disk.f_bavail * disk.f_frsize)
    }

    fn has_met_full_disk(&self, counts_full: bool) -> bool {
        let mut has_failed = false;
        if let Some(inspector) = self.inspector.upgrade() {
            for slot in &self.slots {
                has_failed |= inspector.take_lack_of_space(*slot);
            }
        }
        let usage = (has_failed || counts_full).then(|| self.dir.disk().read_usage());
        let usage = usage.and_then(|usage| usage.ok().flatten());
        usage.is_some_and(|usage| usage.is_squeezed() && (has_failed || usage.is_full()))
    }

    async fn change_limits(&self, spec: &SandboxSpec) -> Result<()> {
        for (position, container) in self.containers.iter().enumerate() {
            let changed = container
                .change_limits(&apply_own_limits(spec, position))
                .await;
            changed.map_err(|e| self.layout.label_error(position, e))?;
        }
        Ok(())
    }

    fn is_memory_limit_raised(&self) -> bool {
        (self.containers.iter()).any(|own| own.due_memory_limit.lock().is_some())
    }

    fn explain_size_gap(&self) -> Option<String> {
        let gaps = (self.containers.iter()).map(|own| own.size_gap.map(String::from));
        self.layout.join_lines(gaps)
    }

    async fn retry_memory_limit(&self) {
        for container in &self.containers {
            container.retry_memory_limit().await;
        }
    }

    fn take_cut_calls(&self) -> Option<String> {
        let calls = (self.containers.iter()).map(|own| self.runtime.take_cut_calls(&own.name));
        self.layout.join_lines(calls)
    }

    fn note_moved_dir(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()> {
        for container in &self.containers {
            (self.runtime.resources()).note_moved_layers(&container.name, &from.0, &to.0)?;
        }
        Ok(())
    }
}
