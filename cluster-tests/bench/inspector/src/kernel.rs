//! Counters of the kernel for this process's eBPF programs and maps. `compare` and `storm` read
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use aya::programs::loaded_programs;

/// Runs of an eBPF program, and their total time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Runs {
    pub(crate) count: u64,
    pub(crate) time: Duration,
}

/// Reads the runs of each program of this process, by name. The kernel counts only while
/// `aya::sys::enable_stats` is active.
pub(crate) fn read_program_runs() -> Result<BTreeMap<String, Runs>> {
    let own: BTreeSet<u64> = read_fdinfo("prog_id:", None)?
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    let mut found = BTreeMap::new();
    for program in loaded_programs() {
        // A program of another process may end meanwhile.
        let Ok(program) = program else { continue };
        if own.contains(&u64::from(program.id())) {
            let runs = Runs {
                count: program.run_count(),
                time: program.run_time(),
            };
            let name = program.name_as_str().unwrap_or("?").to_owned();
            found.insert(name, runs);
        }
    }
    Ok(found)
}

/// Returns the kernel memory of all maps of this process, in bytes.
pub(crate) fn map_bytes() -> Result<u64> {
    let maps: BTreeMap<u64, u64> = read_fdinfo("map_id:", Some("memlock:"))?
        .into_iter()
        .collect();
    Ok(maps.into_values().sum())
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
    let kb = line.and_then(|l| l.trim().strip_suffix(" kB"));
    Ok(kb.context("no VmRSS")?.parse::<u64>()? * 1024)
}

/// Reads the values of `key` and `other` from each fdinfo file of this process that has `key`.
/// The second value is 0 if `other` is `None` or missing.
fn read_fdinfo(key: &str, other: Option<&str>) -> Result<Vec<(u64, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc/self/fdinfo")? {
        // Another thread may have closed the descriptor meanwhile.
        let Ok(text) = fs::read_to_string(entry?.path()) else {
            continue;
        };
        let number = |key: &str| -> Option<u64> {
            let line = text.lines().find_map(|l| l.strip_prefix(key))?;
            line.trim().parse().ok()
        };
        if let Some(id) = number(key) {
            found.push((id, other.and_then(number).unwrap_or(0)));
        }
    }
    Ok(found)
}
