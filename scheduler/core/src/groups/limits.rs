//! Shares a new limit of a whole group among its services, for a resize or a fork.

use tidepool_proto::api::groups::Service;

/// The lowest CPU limit of a container.
pub const MIN_CPU_MILLIS: u32 = 100;

pub fn share_memory(services: &mut [Service], bytes: u64) {
    let shares = share(bytes, 0, services.iter().map(|own| own.memory_bytes));
    for (service, share) in services.iter_mut().zip(shares) {
        service.memory_bytes = Some(share);
    }
}

pub fn share_pids(services: &mut [Service], pids: u32) {
    let present = services.iter().map(|own| own.pids.map(u64::from));
    let shares = share(pids.into(), 0, present);
    for (service, share) in services.iter_mut().zip(shares) {
        service.pids = u32::try_from(share).ok();
    }
}

pub fn share_cpus(services: &mut [Service], millis: u32) {
    let present = services.iter().map(|own| own.cpu_millis.map(u64::from));
    let shares = share(millis.into(), MIN_CPU_MILLIS.into(), present);
    for (service, share) in services.iter_mut().zip(shares) {
        service.cpu_millis = u32::try_from(share).ok();
    }
}

/// Gives each service `least`, and the rest in proportion to its present limit above that. The
/// parts are equal if a service has no limit.
fn share(total: u64, least: u64, present: impl ExactSizeIterator<Item = Option<u64>>) -> Vec<u64> {
    let count = present.len();
    let weights = present.map(|limit| Some(u128::from(limit?.saturating_sub(least))));
    let weights = weights.collect::<Option<Vec<u128>>>();
    let weights = weights.filter(|all| all.iter().any(|weight| *weight > 0));
    let weights = weights.unwrap_or_else(|| vec![1; count]);
    let mut rest = u128::from(total.saturating_sub(least * count as u64));
    let mut sum: u128 = weights.iter().sum();
    let take_part = |weight: &u128| {
        let part = (rest * weight).checked_div(sum).unwrap_or(0);
        rest -= part;
        sum -= weight;
        least + part as u64
    };
    weights.iter().map(take_part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_keep_their_proportions_and_never_shrink_with_a_higher_total() {
        let parts = |total, least, old: [Option<u64>; 3]| share(total, least, old.into_iter());
        let old = [Some(100), Some(300), Some(600)];
        assert_eq!(parts(2000, 0, old), [200, 600, 1200]);
        assert_eq!(parts(1001, 0, old), [100, 300, 601]);
        assert_eq!(parts(370, 100, old), [100, 120, 150]);
        assert_eq!(parts(200, 100, old), [100; 3]);
        assert_eq!(parts(900, 100, [Some(100); 3]), [300; 3]);
        assert_eq!(parts(1000, 100, [None, Some(5000), None]), [333, 333, 334]);
        assert_eq!(
            parts(1 << 62, 0, [Some(1 << 60); 3]).iter().sum::<u64>(),
            1 << 62
        );
    }
}
