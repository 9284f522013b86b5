//! The outside world: a directory in which each ticking instance of a sandbox writes its number.

use std::collections::HashMap;
use std::path::PathBuf;

use crate::violation::{Checked, Kind};

/// A restored instance may finish one tick of its predecessor, and the kernel reuses numbers.
const MAX_RETURNS: usize = 5;

pub(crate) struct Ticks {
    pub(crate) dir: PathBuf,
    lines_seen: HashMap<String, usize>,
}

impl Ticks {
    pub(crate) fn new(dir: PathBuf) -> Self {
        std::fs::create_dir(&dir).expect("a directory for ticks");
        Self {
            dir,
            lines_seen: HashMap::new(),
        }
    }

    /// Checks the ticks since the last call.
    pub(crate) fn check(&mut self, name: &str, may_run: bool) -> Checked {
        let text = std::fs::read_to_string(self.dir.join(name)).unwrap_or_default();
        let seen = self.lines_seen.entry(name.into()).or_default();
        let mut ticks: Vec<&str> = text.lines().skip(*seen).collect();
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
