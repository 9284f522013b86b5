//! The methods of [`Runtime`] that start and find microVMs. These have a record, ids, a cgroup and a
//! network as containers do, so the same methods list, kill and destroy them.

use super::Runtime;
use crate::config::{Layers, Network, SandboxName, SandboxSpec};
use crate::container::cgroup_move::ExpectedMove;
use crate::error::{Result, blocking};
use crate::network::tap::open_links;
use crate::shortcuts::Shortcut;
use crate::vm::{Note, Vm, VmOrder};

/// Limit of QEMU's threads.
const MAX_THREADS: u32 = 256;

impl Runtime {
    /// Starts a QEMU whose guest is stopped. On failure nothing is left behind.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn start_vm(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        order: VmOrder,
    ) -> Result<Vm> {
        let start = async {
            let record = self.claim_resources(name, spec, &Layers::default()).await?;
            let _move = ExpectedMove::announce(&self.cgroups, &record.cgroup);
            let of_qemu = SandboxSpec {
                memory_bytes: Some(order.shape.count_host_memory()),
                pids: Some(MAX_THREADS),
                ..spec.clone()
            };
            self.limit_resources(&record, &of_qemu)?;
            if record.network != Network::None {
                self.networks.connect(&record).await?;
            }
            let (links, cgroups) = (open_links(&record).await?, self.cgroups.clone());
            let tracks_memory = self.shortcuts().is_on(Shortcut::WriteTracking);
            blocking(move || Vm::start(record, cgroups, &order, links, tracks_memory)).await
        };
        let started = start.await;
        self.clean_up_failure(name, started).await
    }

    /// Finds the QEMU of an earlier daemon. None if it has ended.
    pub fn find_vm(&self, name: &SandboxName) -> Result<Option<Vm>> {
        let record = self.records.get(name)?;
        let pids = self
            .cgroups
            .list_processes(&record.cgroup)
            .unwrap_or_default();
        let open = |pid: i32| Vm::open(record, self.cgroups.clone(), pid.unsigned_abs());
        pids.into_iter().next().map(open).transpose()
    }

    /// Returns why the host has ended a microVM because of its disk.
    pub fn find_vm_disk_failure(&self, name: &SandboxName) -> Option<String> {
        Note::DiskFailure.read(&self.records.get(name).ok()?)
    }
}
