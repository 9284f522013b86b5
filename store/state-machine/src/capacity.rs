//! Judges the hosts of one domain as a whole: their room, and whether they can stand in for each
//! other. The leader of the meta group calls this for its response to a host's conditions.

use tidepool_proto::api::health::{Condition, ConditionKind, FleetCapacity};
use tidepool_proto::hosts::{Host, HostState};
use tidepool_proto::placement::HostLoad;

/// A host with a lease, and its last report.
pub type LoadedHost<'a> = (&'a Host, HostLoad);

/// A host that restarts its daemon keeps its sandboxes, and takes more in a moment.
fn is_for_sandboxes(host: &Host) -> bool {
    host.state == HostState::Active.code() && !host.is_only_for_requests()
}

/// Sums up the hosts. `stranded` sandboxes have no host. The `refused` starts count only in an
/// empty fleet, since other hosts take them otherwise.
pub fn sum_capacity(hosts: &[LoadedHost<'_>], stranded: usize, refused: usize) -> FleetCapacity {
    let mut sum = FleetCapacity::default();
    let is_empty = !hosts.iter().any(|(host, _)| is_for_sandboxes(host));
    sum.waiting = (stranded + if is_empty { refused } else { 0 }) as u64;
    for (host, load) in hosts {
        if !is_for_sandboxes(host) {
            // Its own waiting sandboxes may be in both numbers.
            sum.waiting += u64::from(load.sandboxes.max(load.waiting));
            continue;
        }
        let total = host.profile.as_ref().map_or(0, |own| own.memory_bytes);
        let share = total.saturating_sub(load.foreign_bytes);
        // The kernel keeps some memory of ended sandboxes, which must not hold a machine.
        let free = match load.sandboxes {
            0 => share,
            _ => total.saturating_sub(load.used_bytes.max(load.foreign_bytes.saturating_add(1))),
        };
        sum.memory_bytes = sum.memory_bytes.saturating_add(share);
        sum.free_bytes = sum.free_bytes.saturating_add(free);
        sum.waiting += u64::from(load.waiting);
    }
    sum
}

/// Lists the hosts with sandboxes whose processes would be lost on each of the other hosts.
pub fn describe_unmatched(hosts: &[LoadedHost<'_>]) -> Vec<Condition> {
    let describe = |own: &LoadedHost<'_>| {
        let others = hosts.iter();
        let others = others.filter(|(other, _)| other.id != own.0.id && is_for_sandboxes(other));
        let mut example = None;
        for other in others {
            let misfit = find_misfit(own, other)?;
            example.get_or_insert((&other.0.name, misfit));
        }
        let (name, (other, misfit)) = (&own.0.name, example?);
        Some(ConditionKind::HostUnmatched.raise(
            name,
            format!("no other host can restore the processes of {name}: {other} has {misfit:.200}"),
            "add a host with the same kind of CPU, and with a kernel and a CRIU that are as new",
        ))
    };
    let busy = hosts.iter().filter(|(_, load)| load.sandboxes > 0);
    busy.filter_map(describe).collect()
}

fn find_misfit((own, own_load): &LoadedHost<'_>, (other, load): &LoadedHost<'_>) -> Option<String> {
    let misfits = own.profile.as_ref()?.list_misfits(other.profile.as_ref()?);
    let sizes = [own_load.xsave_bytes, load.xsave_bytes];
    let has_other_registers = !sizes.contains(&0) && sizes[0] != sizes[1];
    let registers = has_other_registers.then(|| format!("{} bytes of registers", sizes[1]));
    misfits.into_iter().next().or(registers)
}

#[cfg(test)]
mod tests {
    use tidepool_proto::hosts::HostProfile;
    use tidepool_proto::needs::NO_SANDBOXES;

    use super::*;

    fn build_host(id: u8, criu: &str, features: &[&str]) -> Host {
        Host {
            id: vec![id; 16].into(),
            name: format!("host-{id}"),
            state: HostState::Active.code(),
            profile: Some(HostProfile {
                criu: criu.into(),
                memory_bytes: 100,
                features: features.iter().map(ToString::to_string).collect(),
                ..HostProfile::default()
            }),
            ..Host::default()
        }
    }

    fn load(host: &Host, sandboxes: u32, waiting: u32) -> LoadedHost<'_> {
        let load = HostLoad {
            used_bytes: 30,
            foreign_bytes: 10,
            sandboxes,
            waiting,
            ..HostLoad::default()
        };
        (host, load)
    }

    #[test]
    fn only_hosts_that_take_sandboxes_have_room_and_the_work_of_others_waits() {
        let (lasting, spot) = (build_host(1, "", &[NO_SANDBOXES]), build_host(2, "", &[]));
        let mut leaving = spot.clone();
        leaving.state = HostState::Draining.code();
        let sum = |hosts: &[LoadedHost<'_>]| {
            let sum = sum_capacity(hosts, 1, 10);
            (sum.memory_bytes, sum.free_bytes, sum.waiting)
        };
        assert_eq!(sum(&[load(&lasting, 0, 2)]), (0, 0, 13));
        assert_eq!(sum(&[load(&lasting, 0, 2), load(&spot, 0, 0)]), (90, 90, 3));
        assert_eq!(sum(&[load(&leaving, 4, 0), load(&spot, 1, 0)]), (90, 70, 5));
    }

    #[test]
    fn host_with_sandboxes_is_unmatched_if_all_that_could_take_them_are_older() {
        let (new, old) = (build_host(1, "4.3", &[]), build_host(2, "4.2", &[]));
        let (twin, lasting) = (
            build_host(3, "4.3", &[]),
            build_host(4, "4.3", &[NO_SANDBOXES]),
        );
        let find = |hosts: &[&Host], sandboxes| {
            let hosts = Vec::from_iter(hosts.iter().map(|host| load(host, sandboxes, 0)));
            Vec::from_iter(describe_unmatched(&hosts).into_iter().map(|c| c.subject))
        };
        assert_eq!(find(&[&new, &old], 1), ["host-1"]);
        assert!(find(&[&new, &old, &lasting], 1).contains(&"host-1".into()));
        assert!(find(&[&new, &old], 0).is_empty());
        assert!(find(&[&new, &old, &twin], 1).is_empty());
        assert!(find(&[&new], 1).is_empty());
    }
}
