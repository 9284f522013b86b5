//! Writes the directory that covers `/sys/devices/system/cpu`. Each online CPU has a core of its
//! own, and all are in one package.

use super::EMPTY_CPU_FILE;
use super::files::{make_dir, rewrite};
use super::machine::{HostCpus, count_listed};
use super::texts::{format_list, format_mask};
use std::fs;
use std::io;
use std::path::Path;

const TOPOLOGY: &str = "topology";
/// The name of that directory while its CPU is offline. A process may hold one of its files, and
/// CRIU could not restore a removed file on this read-only mount.
const HIDDEN_TOPOLOGY: &str = ".offline";

/// Makes the directory, or changes its count of online CPUs.
pub(super) fn write(dir: &Path, cpus: usize, host: HostCpus) -> io::Result<()> {
    make_dir(dir)?;
    // Programs size arrays by these counts and index them with real numbers, so they never shrink.
    let count = |name: &str, of_host: usize| {
        let shown = fs::read_to_string(dir.join(name)).unwrap_or_default();
        count_listed(&shown).max(of_host).max(cpus)
    };
    let possible = count("possible", host.possible);
    let present = count("present", host.present);
    for cpu in 0..present {
        let own = dir.join(format!("cpu{cpu}"));
        make_dir(&own)?;
        if cpu < cpus {
            rename_if_present(&own, HIDDEN_TOPOLOGY, TOPOLOGY)?;
            write_topology(&own.join(TOPOLOGY), cpu, cpus, possible)?;
        } else {
            rename_if_present(&own, TOPOLOGY, HIDDEN_TOPOLOGY)?;
        }
    }
    let files = [
        (EMPTY_CPU_FILE, String::new()),
        ("kernel_max", format!("{}\n", host.most.max(possible) - 1)),
        ("possible", format_list(0..possible)),
        ("present", format_list(0..present)),
        ("isolated", format_list(0..0)),
        ("offline", format_list(cpus..possible)),
        ("online", format_list(0..cpus)),
    ];
    (files.iter()).try_for_each(|(name, text)| rewrite(&dir.join(name), text))
}

fn write_topology(dir: &Path, cpu: usize, cpus: usize, possible: usize) -> io::Result<()> {
    make_dir(dir)?;
    rewrite(&dir.join("core_id"), &format!("{cpu}\n"))?;
    rewrite(&dir.join("physical_package_id"), "0\n")?;
    for (name, members) in [
        ("core_cpus", cpu..cpu + 1),
        ("thread_siblings", cpu..cpu + 1),
        ("core_siblings", 0..cpus),
        ("package_cpus", 0..cpus),
    ] {
        rewrite(&dir.join(name), &format_mask(members.clone(), possible))?;
        rewrite(&dir.join(format!("{name}_list")), &format_list(members))?;
    }
    Ok(())
}

fn rename_if_present(dir: &Path, from: &str, to: &str) -> io::Result<()> {
    match fs::rename(dir.join(from), dir.join(to)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_online_cpus_keep_the_possible_ones_and_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        let host = HostCpus {
            most: 256,
            possible: 6,
            present: 4,
        };
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let count = |suffix: &str| {
            let paths = (0..16).map(|cpu| dir.path().join(format!("cpu{cpu}{suffix}")));
            paths.filter(|path| path.exists()).count()
        };
        for (cpus, lists, present) in [
            (1, "0\n0-5\n0-3\n1-5\n", 4),
            (12, "0-11\n0-11\n0-11\n\n", 12),
            (2, "0-1\n0-11\n0-11\n2-11\n", 12),
            (3, "0-2\n0-11\n0-11\n3-11\n", 12),
        ] {
            write(dir.path(), cpus, host).unwrap();
            let names = ["online", "possible", "present", "offline"];
            assert_eq!(names.map(read).concat(), lists);
            assert_eq!((count(""), count("/topology")), (present, cpus));
        }
        assert_eq!(read("cpu2/topology/core_siblings"), "007\n");
    }
}
