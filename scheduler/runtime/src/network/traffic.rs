//! Counts the traffic between a sandbox and the outside, at the inner link of its router.

use super::nat::Route;
use super::netns;
use crate::config::Network;
use crate::error::{Context, Result};
use crate::resources::record::Record;

/// The packets of both directions, and their bytes with all headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub packets: u64,
    pub bytes: u64,
}

pub(crate) fn read_traffic(record: &Record) -> Result<Traffic> {
    if record.network == Network::None {
        return Ok(Traffic::default());
    }
    netns::run_inside(&Route::new(record).router_path, || {
        let table = std::fs::read_to_string("/proc/thread-self/net/dev");
        let table = table.context(|| "cannot read the counters of a router".into())?;
        Ok(parse_inner_link(&table).unwrap_or_default())
    })
}

/// A line has the name of a link, eight counters of received traffic, and eight of sent traffic.
fn parse_inner_link(table: &str) -> Option<Traffic> {
    let mut lines = table.lines();
    let line = lines.find_map(|line| line.trim_start().strip_prefix("inner:"))?;
    let counters: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
    Some(Traffic {
        bytes: counters.first()? + counters.get(8)?,
        packets: counters.get(1)? + counters.get(9)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_of_the_inner_link_are_added() {
        let table = "  outer: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  \
                     inner: 5000 7 0 0 0 0 0 0 300 4 0 0 0 0 0 0\n";
        let (packets, bytes) = (11, 5300);
        assert_eq!(parse_inner_link(table), Some(Traffic { packets, bytes }));
    }
}
