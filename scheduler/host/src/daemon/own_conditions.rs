//! The conditions that a host finds on itself, without asking anybody. `health.rs` calls this.
//!
//! Store nodes pass them on to other hosts, so they name sandboxes and quote nothing of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_store_client::operator::health::format_time;

use crate::backup::Backups;
use crate::clock::now_ms;
use crate::disks::FAILURE_MEMORY;
use crate::events::webhook::Webhook;
use crate::host::Host;
use crate::kubernetes::KubernetesNode;
use crate::membership::certificate::HostCertificate;
use crate::membership::spot_token::SpotToken;
use crate::notices::NoticeWatch;

/// A response without a checkpoint is a condition for so long.
const UNPROTECTED_MEMORY: Duration = Duration::from_secs(600);

pub(super) struct OwnConditions {
    pub(super) host: Arc<Host>,
    pub(super) backups: Arc<Backups>,
    pub(super) certificate: Arc<HostCertificate>,
    pub(super) webhooks: Vec<Arc<Webhook>>,
    /// The defects of this machine that the start found.
    pub(super) defects: Vec<String>,
    pub(super) kubernetes: Option<Arc<KubernetesNode>>,
    pub(super) notices: Option<Arc<NoticeWatch>>,
    /// For each sandbox with unprotected responses: their number, and when it was first seen.
    pub(super) unprotected: Mutex<BTreeMap<SandboxId, (u64, Instant)>>,
}

/// Describes the sandboxes that live on this host. Its cost does not depend on others.
pub(super) fn list_local_sandboxes(host: &Host) -> Vec<SandboxInfo> {
    let on_disk = host.sandboxes.list_on_disk();
    let sandboxes = on_disk.unwrap_or_else(|_| host.sandboxes.list_living());
    let infos = sandboxes.iter().map(|sandbox| sandbox.info());
    infos
        .filter(|info| info.state != SandboxState::Dead)
        .collect()
}

impl OwnConditions {
    pub(super) fn list(&self, name: &str) -> Vec<Condition> {
        let host = &self.host;
        let defects = self.defects.iter().cloned();
        let describe_defect = |defect: String| {
            let remedy = "`tidepool-host --check` on that machine tells more";
            ConditionKind::HostDegraded.raise(name, format!("host {name}: {defect}"), remedy)
        };
        let mut conditions: Vec<Condition> = defects.map(describe_defect).collect();
        if let Some(refusals) = host.store.unsealed.describe_refusals() {
            let message = format!("host {name} {refusals}");
            let remedy = "otherwise find out who wrote them";
            conditions.push(ConditionKind::HostDegraded.raise(name, message, remedy));
        }
        if let Some(why) = self
            .kubernetes
            .as_ref()
            .and_then(|node| node.failure.lock().clone())
        {
            let message =
                format!("host {name} cannot follow its node, so a drain may miss it: {why}");
            let remedy = "check the API server of Kubernetes, and the pod's service account";
            conditions.push(ConditionKind::HostDegraded.raise(name, message, remedy));
        }
        if let Some(why) = self.notices.as_ref().and_then(|w| w.describe_failure()) {
            let message = format!("host {name} would miss a notice of its cloud: {why}");
            let remedy = "check that `spot` names this machine's cloud, and its metadata service";
            conditions.push(ConditionKind::HostDegraded.raise(name, message, remedy));
        }
        for problem in host.backends.resources.list_network_problems() {
            let message = format!("host {name}: {}", problem.cause);
            conditions.push(ConditionKind::HostDegraded.raise(name, message, problem.remedy));
        }
        conditions.extend(self.describe_failing_starts(name));
        conditions.extend(self.describe_disk(name));
        conditions.extend(self.describe_memory(name));
        conditions.extend(self.describe_blocked_drain(name));
        conditions.extend(self.describe_reserved_space(name));
        conditions.extend(self.describe_failed_disks(name));
        conditions.extend(self.describe_certificate(name));
        conditions.extend(host.store_clock.describe_error(name));
        if let Some(membership) = &host.membership {
            conditions.extend(membership.peers.links.list_conditions(name));
        }
        conditions.extend(self.describe_sandboxes());
        conditions.extend(self.describe_failed_comebacks());
        conditions.extend(self.backups.list_conditions());
        conditions.extend(host.events.queue.describe_delay(&format!("host {name}")));
        conditions.extend(
            self.webhooks
                .iter()
                .filter_map(|w| w.describe_failures(name)),
        );
        conditions
    }

    fn describe_failing_starts(&self, name: &str) -> Option<Condition> {
        let cause = self.host.start_trials.find_fault()?;
        let message = format!("host {name} cannot start sandboxes: {cause}");
        let remedy = "run `tidepool-host --check` on that machine, or restart its daemon";
        Some(ConditionKind::StartsFailing.raise(name, message, remedy))
    }

    fn describe_memory(&self, name: &str) -> Option<Condition> {
        let message = match self.host.describe_memory().waiting {
            0 if self.host.room.measure() <= self.host.room.total_bytes => return None,
            0 => format!("the sandboxes of host {name} use more memory than it has for them"),
            count => format!("sandboxes or creations of host {name} wait for memory: {count}"),
        };
        let remedy = "stop or remove sandboxes, or add a host";
        Some(ConditionKind::MemoryFull.raise(name, message, remedy))
    }

    fn describe_blocked_drain(&self, name: &str) -> Option<Condition> {
        let moves = &self.host.membership.as_ref()?.moves;
        let count = moves.count_blocked();
        if count == 0 {
            return moves
                .is_draining()
                .then(|| self.describe_held_drain(name))?;
        }
        let message =
            format!("host {name} is draining, and keeps sandboxes that fit nowhere: {count}");
        let remedy = format!(
            "`tidepool host drain {name} --dry-run` tells why; add a host, or evacuate this one"
        );
        Some(ConditionKind::DrainBlocked.raise(name, message, remedy))
    }

    fn describe_held_drain(&self, name: &str) -> Option<Condition> {
        let mut held = self.host.sandboxes.list_on_disk().ok()?;
        held.retain(|sandbox| sandbox.running_commands().find_obstacle().is_some());
        let first = held.iter().map(|sandbox| &sandbox.record.name).min()?;
        let others = match held.len() - 1 {
            0 => String::new(),
            count => format!(" and in {count} more"),
        };
        let message = format!(
            "host {name} is draining, and waits for a command with input in sandbox {first}{others}"
        );
        let remedy = format!(
            "`tidepool sandbox show {first}` names the command; end it, or evacuate this host"
        );
        Some(ConditionKind::DrainBlocked.raise(name, message, remedy))
    }

    /// An embedded store node tells of this disk's level itself, with a forecast. It cannot know
    /// of `--leave-disk`, or of refused turns, whose chunks a collection frees again.
    fn describe_disk(&self, name: &str) -> Option<Condition> {
        let host = &self.host;
        if host.disks.space.lacks_inodes() {
            let message = format!("the disk of host {name} has nearly no free inodes");
            let remedy = "move or remove sandboxes, or give the host a disk with more inodes";
            return Some(ConditionKind::DiskFilling.raise(name, message, remedy));
        }
        let free_bytes = host.disks.space.read_free_bytes().ok()?;
        let kept = host.limits.kept_disk_bytes;
        if free_bytes / 2 >= kept {
            host.refuses_large_turns.store(false, Relaxed);
            return None;
        }
        let has_foreign = host.limits.foreign_disk_bytes > 0;
        let (kind, trouble) =
            if host.config.store.is_empty() && !(has_foreign && free_bytes <= kept) {
                let refusal = (ConditionKind::DiskFull, "too full for large turns");
                host.refuses_large_turns.load(Relaxed).then_some(refusal)?
            } else if free_bytes <= kept {
                (ConditionKind::DiskFull, "full")
            } else {
                (ConditionKind::DiskFilling, "nearly full")
            };
        let free_mib = free_bytes >> 20;
        let mut message = format!("the disk of host {name} is {trouble}: {free_mib} MiB are free");
        message += &host.disks.space.describe_foreign();
        Some(kind.raise(name, message, "move or remove sandboxes, or add space"))
    }

    /// Sandboxes can run out of room although much of the disk looks free.
    fn describe_reserved_space(&self, name: &str) -> Option<Condition> {
        let (space, kept) = (&self.host.disks.space, self.host.limits.kept_disk_bytes);
        let (free, reserved) = (space.read_free_bytes().ok()?, space.count_unwritten());
        let message = format!(
            "the disk of host {name} is nearly full: {} MiB are free, but files of sandboxes have \
             reserved {} MiB",
            free >> 20,
            reserved >> 20
        );
        let is_hidden = reserved >= kept / 2 && free.saturating_sub(reserved) < kept + kept / 2;
        let remedy = "move or remove sandboxes, or add space";
        is_hidden.then(|| ConditionKind::DiskFilling.raise(name, message, remedy))
    }

    fn describe_failed_disks(&self, name: &str) -> Option<Condition> {
        let count = self.host.disks.count_recent_failures();
        let message = format!(
            "host {name} has ended sandboxes whose disks failed, to restore them from their \
             newest checkpoints: {count} in the last {} minutes",
            FAILURE_MEMORY.as_secs() / 60
        );
        let remedy = "keep other software from filling its disk; its log names each cause";
        (count > 0).then(|| ConditionKind::HostDegraded.raise(name, message, remedy))
    }

    fn describe_certificate(&self, name: &str) -> Option<Condition> {
        let validity = self.certificate.get().validity;
        let end = format_time(validity.expires_ms);
        // The store warns once for all hosts that share a token.
        if (self.host.config.join.as_deref()).is_some_and(SpotToken::has_prefix) {
            return None;
        }
        let message = match self.certificate.failure() {
            Some(why) => format!(
                "the renewal of the certificate of host {name}, which is valid until {end}, \
                 fails: {why}"
            ),
            None if validity.needs_warning(now_ms()) => {
                format!("the certificate of host {name} expires at {end}")
            }
            None => return None,
        };
        let remedy = match self.host.config.store.is_empty() {
            true => "restart its daemon, which takes a new one",
            false => "put a new one into the directory of --store-identity, which needs no restart",
        };
        Some(ConditionKind::CertificateExpiring.raise(name, message, remedy))
    }

    /// In a cluster, the store's leader tells of stranded sandboxes.
    fn describe_failed_comebacks(&self) -> Vec<Condition> {
        let awaited = self.host.comebacks.list().into_iter();
        let infos = awaited.filter_map(|id| Some(self.host.sandboxes.get(id)?.info()));
        let describe = |SandboxInfo { name, .. }| {
            ConditionKind::SandboxStranded.raise(
                &name,
                format!("sandbox {name} did not come back after a reboot or a failed disk"),
                format!("`tidepool restore {name}` tries again, and tells why it fails"),
            )
        };
        let dead = infos.filter(|info| info.state == SandboxState::Dead);
        dead.map(describe).collect()
    }

    fn describe_sandboxes(&self) -> Vec<Condition> {
        let sandboxes = list_local_sandboxes(&self.host);
        let mut unprotected = self.unprotected.lock();
        let (earlier, mut conditions) = (std::mem::take(&mut *unprotected), Vec::new());
        for info in sandboxes {
            let (name, count) = (&info.name, info.activity.unprotected_answers);
            let same = earlier.get(&info.id).filter(|(seen, _)| *seen == count);
            let since = same.map_or_else(Instant::now, |(_, since)| *since);
            if count > 0 {
                unprotected.insert(info.id, (count, since));
            }
            if info.capture_error.is_some() {
                conditions.push(ConditionKind::TurnsUnprotected.raise(
                    name,
                    format!("the last capture of sandbox {name} failed"),
                    format!("`tidepool sandbox show {name}` tells why; the next turn tries again"),
                ));
            } else if count > 0 && since.elapsed() < UNPROTECTED_MEMORY {
                conditions.push(ConditionKind::TurnsUnprotected.raise(
                    name,
                    format!("the agent of sandbox {name} went on before its checkpoint was done"),
                    "relieve its host, or let agents wait with `slow-checkpoint = \"block\"`",
                ));
            }
            if !info.waiting_writes.is_empty() {
                let numbers =
                    Vec::from_iter(info.waiting_writes.iter().map(|w| w.number.to_string()));
                let numbers = numbers.join(", ");
                conditions.push(ConditionKind::WritesWaiting.raise(
                    name,
                    format!("writes of sandbox {name} wait for a decision: {numbers}"),
                    format!(
                        "`tidepool sandbox show {name}` tells why, and `tidepool write resolve` \
                         decides"
                    ),
                ));
            }
            if info.lacks_processes.is_some() {
                conditions.push(ConditionKind::ProcessesUnsaved.raise(
                    name,
                    format!("the newest checkpoint of sandbox {name} lacks its processes"),
                    format!("`tidepool sandbox show {name}` names what prevents their dump"),
                ));
            }
        }
        conditions
    }
}
