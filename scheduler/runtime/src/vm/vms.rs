//! Starts and finds microVMs. [`Resources`] lists, kills and destroys them.

use tidepool_thread_safe::ThreadSafe;

use super::hardware::VmOrder;
use super::{Note, Vm};
use crate::config::{SandboxName, SandboxSpec};
use crate::error::{Result, blocking};
use crate::network::tap::open_links;
use crate::resources::Resources;
use crate::resources::cgroup_move::ExpectedMove;
use crate::resources::destroy::clean_up_failure;
use crate::shortcuts::Shortcut;

/// Limit of QEMU's threads.
const MAX_THREADS: u32 = 256;

/// Runs sandboxes as microVMs, with QEMU. Cheap to clone.
#[derive(Clone, ThreadSafe)]
pub struct Vms {
    resources: Resources,
}

impl Vms {
    pub fn new(resources: Resources) -> Self {
        Self { resources }
    }

    /// Returns the owner of the parts that microVMs have in common with other sandboxes.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Starts a QEMU whose guest is stopped. On failure nothing is left behind.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn start_vm(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        order: VmOrder,
    ) -> Result<Vm> {
        let start = async {
            let record = self.resources.claim(name, spec, None).await?;
            let _move = ExpectedMove::announce(&self.resources.cgroups, &record.cgroup);
            let of_qemu = SandboxSpec {
                memory_bytes: Some(order.shape.count_host_memory()),
                pids: Some(MAX_THREADS),
                ..spec.clone()
            };
            self.resources.limit(&record, &of_qemu)?;
            self.resources.connect_network(&record).await?;
            let (links, cgroups) = (open_links(&record).await?, self.resources.cgroups.clone());
            let tracks_memory = self.resources.shortcuts().is_on(Shortcut::WriteTracking);
            blocking(move || Vm::start(record, cgroups, &order, links, tracks_memory)).await
        };
        let started = start.await;
        clean_up_failure(name, started, self.resources.destroy(name)).await
    }

    /// Finds the QEMU of an earlier daemon. None if it has ended.
    pub fn find_vm(&self, name: &SandboxName) -> Result<Option<Vm>> {
        let record = self.resources.records.get(name)?;
        let pids = self
            .resources
            .cgroups
            .list_processes(&record.cgroup)
            .unwrap_or_default();
        let open = |pid: i32| Vm::open(record, self.resources.cgroups.clone(), pid.unsigned_abs());
        pids.into_iter().next().map(open).transpose()
    }

    /// Reads a note of a microVM, also after its end.
    pub fn read_note(&self, name: &SandboxName, note: Note) -> Option<String> {
        note.read(&self.resources.records.get(name).ok()?)
    }
}
