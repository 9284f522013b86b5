//! The resource limits that a user has chosen for all jobs. Init itself keeps its own limits.

use crate::job_options::read_limits;
use crate::sys;
use std::io;

pub(crate) struct Limit {
    pub(crate) name: String,
    resource: libc::__rlimit_resource_t,
    soft: u64,
    hard: u64,
}

pub(crate) fn list_limits(variables: &[Vec<u8>]) -> Vec<Limit> {
    let parse = |text: &str| {
        let mut fields = text.split(':');
        Some(Limit {
            name: fields.next()?.into(),
            resource: fields.next()?.parse().ok()?,
            soft: fields.next()?.parse().ok()?,
            hard: fields.next()?.parse().ok()?,
        })
    };
    let text = variables.iter().rev().find_map(|own| read_limits(own));
    (text.unwrap_or_default().split(',').filter_map(parse)).collect()
}

impl Limit {
    /// Sets the limit of this process, as far as its hard limit allows.
    pub(crate) fn apply(&self) -> io::Result<()> {
        let highest = sys::read_limit(self.resource)?.rlim_max;
        // The hard limit of locks marks the processes of a service, and Linux ignores both.
        let hard = match self.resource {
            libc::RLIMIT_LOCKS => highest,
            _ => self.hard.min(highest),
        };
        sys::set_limit(self.resource, self.soft.min(hard), hard)
    }

    /// Returns the lower value that [`Self::apply`] would set, if there is such a value.
    pub(crate) fn find_cap(&self) -> Option<u64> {
        let highest = sys::read_limit(self.resource).ok()?.rlim_max;
        (highest < self.hard).then_some(highest)
    }
}
