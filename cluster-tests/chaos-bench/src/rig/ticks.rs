//! The outside world: a directory in which each ticking instance of a sandbox writes its number.
//!
//! A line also has the id of the ticking process and its count of ticks, which shows repeated work.

use std::collections::HashMap;
use std::path::PathBuf;

use crate::violation::{Checked, Kind};

/// A restored instance may finish one tick of its predecessor, and the kernel reuses numbers.
const MAX_RETURNS: usize = 5;

pub(crate) struct Ticks {
    pub(crate) dir: PathBuf,
    lines_seen: HashMap<String, usize>,
    /// The first line that the next search for repeated work reads.
    work_from: HashMap<String, usize>,
}

impl Ticks {
    pub(crate) fn new(dir: PathBuf) -> Self {
        std::fs::create_dir(&dir).expect("a directory for ticks");
        Self {
            dir,
            lines_seen: HashMap::new(),
            work_from: HashMap::new(),
        }
    }

    fn read_text(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.join(name)).unwrap_or_default()
    }

    /// Lets the next tick of a sandbox repeat any earlier one.
    pub(crate) fn forgive_repeats(&mut self, name: &str) {
        let lines = self.read_text(name).lines().count();
        self.work_from.insert(name.into(), lines);
    }

    /// Returns a tick since the last call that a process has written once before.
    pub(crate) fn find_repeat(&mut self, name: &str) -> Option<u64> {
        let text = self.read_text(name);
        let from = self.work_from.entry(name.into()).or_default();
        let lines = Vec::from_iter(text.lines().skip(*from));
        *from += lines.len().saturating_sub(1);
        find_step_back(&lines)
    }

    /// Checks the ticks since the last call.
    pub(crate) fn check(&mut self, name: &str, may_run: bool) -> Checked {
        let text = self.read_text(name);
        let seen = self.lines_seen.entry(name.into()).or_default();
        let instances = text.lines().filter_map(|line| line.split(' ').next());
        let mut ticks: Vec<&str> = instances.skip(*seen).collect();
        *seen += ticks.len();
        Kind::RunsUnasked.unless(may_run || ticks.is_empty(), || {
            format!(
                "{name} is paused or stopped, and wrote {} ticks",
                ticks.len()
            )
        })?;
        ticks.dedup();
        let returns = ticks
            .windows(3)
            .filter(|three| three[0] == three[2])
            .count();
        Kind::RunsTwice.unless(returns <= MAX_RETURNS, || {
            format!("the ticks of two instances of {name} alternate {returns} times")
        })
    }
}

fn find_step_back(lines: &[&str]) -> Option<u64> {
    let work = lines.iter().filter_map(|line| {
        let (process, count) = line.split_once(' ')?.1.split_once(' ')?;
        Some((process, count.parse().ok()?))
    });
    let work: Vec<(&str, u64)> = work.collect();
    let mut pairs = work.windows(2);
    let back = pairs.find(|pair| pair[0].0 == pair[1].0 && pair[0].1 >= pair[1].1);
    back.map(|pair| pair[1].1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_process_can_repeat_a_tick() {
        assert_eq!(find_step_back(&["1 a 7", "2 a 8", "3 b 1"]), None);
        assert_eq!(find_step_back(&["1 a 7", "1 a 8", "2 a 8"]), Some(8));
    }
}
