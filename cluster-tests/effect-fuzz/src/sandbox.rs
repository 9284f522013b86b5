//! The sandbox for random operations, seen from `run.rs` on the host. [`crate::child`] is its
//! inside.

use std::fs;

use anyhow::{Result, ensure};
use tidepool_inspector_testing::{TestSandbox, create_scratch_dir};

use crate::script::{LOWER_DIRS, NAMES};

/// Starts a sandbox with some files in its lower layer.
pub(crate) fn start_sandbox() -> Result<TestSandbox> {
    let dir = create_scratch_dir()?;
    for (i, lower) in LOWER_DIRS.iter().enumerate() {
        let at = dir.path().join("lower").join(lower);
        fs::create_dir_all(&at)?;
        for (j, name) in NAMES.iter().enumerate() {
            fs::write(at.join(name), vec![b'A' + (i + j) as u8; 10 + 3000 * j])?;
        }
    }
    TestSandbox::start(dir)
}

/// Runs the lines of a turn. Returns `ok` or an error message for each.
pub(crate) fn run_turn(sandbox: &mut TestSandbox, lines: &[String]) -> Result<Vec<String>> {
    sandbox.send(&lines.len().to_string())?;
    for line in lines {
        sandbox.send(line)?;
    }
    let outcomes = lines.iter().map(|_| sandbox.read_line());
    let outcomes = outcomes.collect::<Result<_>>()?;
    let end = sandbox.read_line()?;
    ensure!(end == "end", "{end} instead of the end of a turn");
    Ok(outcomes)
}
