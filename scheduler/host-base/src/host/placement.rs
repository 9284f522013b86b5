//! Describes this host's load and the demands of sandboxes, and asks the store where they fit.
//! `operations/` and `cluster/` call this. See `docs/design/87-placement.md`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::api::{HostMemory, Isolation};
use tidepool_proto::hosts::HostProfile;
use tidepool_proto::image_keys::derive_image_key;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::needs;
use tidepool_proto::placement::{
    Demand, HostLoad, MAX_DEMANDS, MoveCost, Placement, START_BYTES, derive_ticket,
};

use crate::clock::now_ms;
use crate::error::Result;
use crate::host::Host;
use crate::membership::Membership;
use crate::sandbox::Sandbox;
use crate::state::limits::count_start_slots;

/// After this time, a request does without the store's advice. It outlasts an election, during
/// which no sandbox could start anyway.
const ADVICE_TIME: Duration = Duration::from_secs(10);
/// An agent that has asked its model within this time is at work.
const WORK_TIME: Duration = Duration::from_secs(10);
/// A sandbox that has arrived within this time is among the last to move again.
const REST_MS: u64 = 5 * 60 * 1000;

impl Host {
    pub fn describe_memory(&self) -> HostMemory {
        self.room.describe(self.count_waiting() as u64)
    }

    /// Counts the sandboxes and the creations that wait for memory.
    fn count_waiting(&self) -> usize {
        let stored = (self.membership.as_ref()).map_or(0, |m| m.moves.count_waits());
        stored + self.room.count_waiting_creations()
    }

    /// Builds the report that goes with a renewal of the lease.
    pub fn describe_load(&self, membership: &Membership) -> HostLoad {
        let load = self
            .room
            .report_load(|id| membership.find_assignment(id).is_some());
        let free_bytes = self.disks.space.read_free_bytes().unwrap_or(0);
        HostLoad {
            free_disk_bytes: free_bytes.saturating_sub(self.limits.kept_disk_bytes),
            sandboxes: load.sandboxes + membership.count_settled() as u32,
            waiting: self.count_waiting() as u32,
            images: Some(self.images.local.take_next_range()),
            cpu_maker: self.describe_guest_cpu(),
            xsave_bytes: self.find_xsave_bytes().unwrap_or(0),
            isolation: self.config.isolation.name().into(),
            is_failing: self.start_trials.is_failing(),
            start_slots: count_start_slots() as u32,
            ..load
        }
    }

    fn describe_guest_cpu(&self) -> String {
        let vms = self.backends.find(Isolation::Vm);
        vms.map(|vms| vms.describe_guest_cpu()).unwrap_or_default()
    }

    fn find_xsave_bytes(&self) -> Option<u32> {
        self.backends.find(Isolation::Container).ok()?.xsave_bytes()
    }

    fn depends_on_host(&self, sandbox: &Sandbox) -> bool {
        let backend = self.backends.choose(&sandbox.record.spec);
        backend.is_ok_and(|backend| backend.depends_on_host())
    }

    /// Describes a sandbox that is about to be created under this name.
    pub fn describe_new(&self, name: &str, needs: &[String]) -> Demand {
        Demand {
            ticket: derive_ticket(name.as_bytes()),
            memory_bytes: START_BYTES,
            needs: needs.to_vec(),
            arch: self.compat.arch.clone(),
            is_new: true,
            ..Demand::default()
        }
    }

    /// Describes a sandbox that is about to be restored from a checkpoint.
    pub fn describe_stored(&self, sandbox: &Sandbox, manifest: &Manifest) -> Demand {
        let (limit, processes) = (
            sandbox.settings.limits().memory_bytes,
            manifest.processes.as_ref(),
        );
        let bytes = processes.map_or(0, |p| p.bytes.min(limit.unwrap_or(u64::MAX)));
        let dumped = processes.filter(|_| self.depends_on_host(sandbox));
        let notes = dumped.and_then(|_| self.store.open_notes(manifest).ok());
        Demand {
            origin: dumped.map(|p| HostProfile::from(&p.compat)),
            xsave_bytes: notes.and_then(|notes| notes.xsave_bytes).unwrap_or(0),
            ..self.describe_existing(sandbox, bytes)
        }
    }

    /// Describes a sandbox that runs here with so much memory, for another host.
    pub async fn describe_running(&self, sandbox: &Sandbox, memory_bytes: u64) -> Demand {
        let has_processes = self.depends_on_host(sandbox) && has_processes(sandbox).await;
        let disk = sandbox.dir.disk().read_usage().ok().flatten();
        Demand {
            disk_bytes: disk.map_or(0, |disk| disk.used),
            origin: has_processes.then(|| HostProfile::from(&self.compat)),
            xsave_bytes: (self.find_xsave_bytes().filter(|_| has_processes)).unwrap_or(0),
            excluded: vec![self.encode_id()],
            ..self.describe_existing(sandbox, memory_bytes)
        }
    }

    /// Describes a sandbox by its record alone.
    pub fn describe_existing(&self, sandbox: &Sandbox, memory_bytes: u64) -> Demand {
        let needs = sandbox.record.needs.clone();
        let is_under_kvm = needs.iter().any(|need| need == needs::VM_KVM);
        Demand {
            ticket: derive_ticket(&sandbox.id.0),
            memory_bytes: memory_bytes.max(START_BYTES),
            image: derive_image_key(sandbox.record.list_images()[0].1),
            needs,
            arch: self.compat.arch.clone(),
            cpu_maker: match is_under_kvm {
                true => self.describe_guest_cpu(),
                false => String::new(),
            },
            ..Demand::default()
        }
    }

    /// Returns this host's id as messages have it. It is empty for a host that is alone.
    pub fn encode_id(&self) -> Bytes {
        let id = self.membership.as_ref().map(|m| m.id().0.to_vec());
        id.unwrap_or_default().into()
    }

    /// Asks the store for the best host for each demand.
    pub async fn place_all(&self, demands: &[Demand], is_dry_run: bool) -> Result<Vec<Placement>> {
        let (client, me) = (&self.store.client, self.require_membership()?.id());
        let mut placements = Vec::new();
        for batch in demands.chunks(MAX_DEMANDS) {
            placements.extend(client.place_sandboxes(me, batch, is_dry_run).await?);
        }
        Ok(placements)
    }

    /// Asks for the host of one sandbox, for a request. Returns `None` if the store knows no host,
    /// or is slow.
    pub async fn place_one(&self, demand: &Demand) -> Option<Placement> {
        let asked = self.place_all(std::slice::from_ref(demand), false);
        let placement = (tokio::time::timeout(ADVICE_TIME, asked).await.ok()?.ok()?).pop();
        placement.filter(|placement| !placement.host.is_empty())
    }
}

/// Returns whether a process besides init may live in any member.
async fn has_processes(sandbox: &Sandbox) -> bool {
    for member in sandbox.list_members() {
        let processes = member.inside.list_processes().await;
        if processes.map_or(true, |all| all.iter().any(|process| process.pid != 1)) {
            return true;
        }
    }
    false
}

/// Returns whether no command and no agent works in a sandbox.
pub fn is_idle(sandbox: &Sandbox) -> bool {
    let since = Instant::now().checked_sub(WORK_TIME);
    sandbox.running_commands().lock().is_empty()
        && !sandbox
            .sleep
            .has_worked_since(since.unwrap_or_else(Instant::now))
}

pub fn judge_move_cost(sandbox: &Sandbox) -> MoveCost {
    let has_input = sandbox.running_commands().find_obstacle().is_some();
    let arrived_ms = sandbox.info().arrival.map(|arrival| arrival.restored_ms);
    if has_input || !sandbox.record.spec.mounts.is_empty() {
        MoveCost::Bound
    } else if arrived_ms.is_some_and(|at_ms| now_ms() < at_ms + REST_MS) {
        MoveCost::Moved
    } else if is_idle(sandbox) {
        MoveCost::Idle
    } else {
        MoveCost::Busy
    }
}
