//! The [`Instance`] of the back end in memory. It has no ports, and uses no resources.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tidepool_fs::ChunkSource;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{Router, SandboxName, SandboxSpec, Traffic};
use tidepool_scheduler_core::groups::find_default;
use tidepool_scheduler_core::merge::Merge;
use tokio_util::sync::CancellationToken;

use super::Names;
use super::init::MemoryInit;
use crate::backend::instance::{Instance, Member};
use crate::backend::{Launch, describe_missing_step};
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;

pub(super) struct MemoryInstance {
    name: SandboxName,
    members: Vec<Member>,
    ended: CancellationToken,
}

impl MemoryInstance {
    /// All members share the files.
    pub(super) async fn start(launch: &Launch<'_>, files: &Arc<Mutex<Names>>) -> Result<Self> {
        let group = launch.spec.group.as_ref().map(|plan| &plan.group);
        let ended = CancellationToken::new();
        let mut members = Vec::new();
        for position in 0..group.map_or(1, |group| group.services.len()) {
            let inside = Arc::new(MemoryInit::new(launch.init_key, files.clone()));
            members.push(Member {
                service: group.map(|group| group.services[position].name.clone()),
                is_default: position == group.map_or(0, find_default),
                init: inside.clone().serve_until(ended.clone()).await?,
                inside,
            });
        }
        let name = launch.name.clone();
        Ok(Self {
            name,
            members,
            ended,
        })
    }

    pub(super) fn end(&self) {
        self.ended.cancel();
    }
}

#[async_trait]
impl Instance for MemoryInstance {
    fn name(&self) -> &SandboxName {
        &self.name
    }

    fn list_members(&self) -> &[Member] {
        &self.members
    }

    fn is_alive(&self) -> bool {
        !self.ended.is_cancelled()
    }

    fn is_killed(&self) -> bool {
        self.ended.is_cancelled()
    }

    async fn wait_for_end(&self) {
        self.ended.cancelled().await;
    }

    /// Its commands end at once, so nothing runs that would have to stop.
    async fn pause(&self) -> Result<()> {
        Ok(())
    }

    async fn resume(&self) -> Result<()> {
        Ok(())
    }

    async fn filter_traffic(&self) -> Result<Option<Arc<Router>>> {
        Ok(None)
    }

    async fn count_unread_bytes(&self, _: u16, _: u16) -> u64 {
        0
    }

    async fn apply_merge(&self, _: Merge, _: Box<dyn ChunkSource + Send>) -> Result<Merge> {
        Err(describe_missing_step("apply_merge"))
    }

    async fn read_usage(&self) -> Result<SandboxUsage> {
        Ok(SandboxUsage::default())
    }

    async fn read_traffic(&self) -> Result<Traffic> {
        Ok(Traffic::default())
    }

    async fn read_free_bytes(&self) -> Result<u64> {
        Ok(u64::MAX)
    }

    async fn change_limits(&self, _: &SandboxSpec) -> Result<()> {
        Ok(())
    }

    fn is_memory_limit_raised(&self) -> bool {
        false
    }

    async fn retry_memory_limit(&self) {}

    fn take_cut_calls(&self) -> Option<String> {
        None
    }

    fn note_moved_dir(&self, _: &SandboxDir, _: &SandboxDir) -> Result<()> {
        Ok(())
    }
}
