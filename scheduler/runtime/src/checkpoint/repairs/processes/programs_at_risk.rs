//! Names the restored programs that depend on state which Linux lets nobody restore or renew.
//!
//! `survey` notes the CPU times at a dump, and `Containers` reads the warning after a restore. See
//! `docs/design/38-programs-at-risk.md`.

use crate::checkpoint::frozen::sandbox::{FrozenSandbox, INIT_PID};
use crate::files::read_json;
use crate::processes::{
    Process, find_field, find_living_thread, read_cpu_time, read_lossy, read_process,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

/// The file beside the images with the pids that have used [`NOTABLE_CPU_TIME`], if any have.
const FILE: &str = "cpu-users.json";
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The file in the bundle with the warnings of the restore, one on each line.
const WARNING_FILE: &str = "programs-at-risk";
/// The file in the bundle with the warning about random numbers, which not every restore needs.
const RANDOM_FILE: &str = "random-numbers-at-risk";
/// The file in the bundle that names the programs which depend on start times.
const START_TIMES_FILE: &str = "start-times-at-risk";
const NOTABLE_CPU_TIME: Duration = Duration::from_millis(500);
const MAX_NAMED: usize = 8;
/// Parts of the paths of mapped files that have a cryptographic generator in the process's memory.
const GENERATORS: [&str; 9] = [
    "/libcrypto.so",
    "/libcrypto-",
    "/libgnutls.so",
    "/libnss3.so",
    "/libnode.so",
    "/libjvm.so",
    "/node\n",
    "/bun\n",
    "/deno\n",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    RandomNumbers,
    StartTimes,
    CpuClocks,
}

impl Risk {
    fn describe(self, programs: &str) -> String {
        match self {
            Self::RandomNumbers => format!(
                "{programs} may draw the same random numbers in every instance of this checkpoint: \
                 restart programs that make keys or tokens"
            ),
            Self::StartTimes => format!(
                "{programs} may take running processes for ended, since their start times are new: \
                 end those by their pid"
            ),
            Self::CpuClocks => {
                format!("the CPU clocks of {programs} began again at zero: repeat measurements")
            }
        }
    }
}

/// The children of one process. A later case wins over an earlier one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Children {
    #[default]
    None,
    /// Each reads from a terminal.
    OnTerminals,
    Other,
}

impl Children {
    fn of(child: i32) -> Self {
        let input = fs::read_link(format!("/proc/{child}/fd/0"));
        if input.is_ok_and(|path| path.starts_with("/dev/pts")) {
            Self::OnTerminals
        } else {
            Self::Other
        }
    }
}

/// Notes the processes whose CPU clocks a restore would set back notably.
pub(crate) fn save_cpu_users(sandbox: &FrozenSandbox, images: &Path) -> io::Result<()> {
    let programs = sandbox.pids.iter().filter(|(pid, _)| **pid != INIT_PID);
    let busy = programs.filter(|(_, host_pid)| read_cpu_time(**host_pid) >= Some(NOTABLE_CPU_TIME));
    let pids = Vec::from_iter(busy.map(|(pid, _)| pid));
    if pids.is_empty() {
        return Ok(());
    }
    fs::write(images.join(FILE), serde_json::to_vec(&pids)?)
}

/// Examines restored, frozen processes, and leaves the warnings in `bundle`.
pub(crate) fn note_risks(host_pids: &[i32], images: &Path, bundle: &Path) -> io::Result<()> {
    let busy: BTreeSet<i32> = read_json(&images.join(FILE), MAX_FILE_BYTES).unwrap_or_default();
    let mut children = BTreeMap::<i32, Children>::new();
    for pid in host_pids {
        if let Some(parent) = read_parent(*pid) {
            let known = children.entry(parent).or_default();
            *known = Children::of(*pid).max(*known);
        }
    }
    let mut found = BTreeMap::<Risk, Vec<String>>::new();
    for process in host_pids.iter().filter_map(|pid| read_process(*pid)) {
        let maps = read_lossy(format!("/proc/{}/maps", find_living_thread(process.pid)));
        let children = children.get(&process.pid).copied().unwrap_or_default();
        let mut risks = judge_process(&process, &maps.unwrap_or_default(), children);
        risks.extend(
            busy.contains(&process.inside_pid)
                .then_some(Risk::CpuClocks),
        );
        for risk in risks {
            let name = format!("{:?} (pid {})", process.comm, process.inside_pid);
            found.entry(risk).or_default().push(name);
        }
    }
    found.iter().try_for_each(|(risk, names)| {
        let programs = join_names(names);
        let text = risk.describe(&programs);
        if *risk == Risk::StartTimes {
            fs::write(bundle.join(START_TIMES_FILE), programs)?;
        }
        match risk {
            Risk::RandomNumbers => fs::write(bundle.join(RANDOM_FILE), text),
            Risk::StartTimes | Risk::CpuClocks => append_warning(bundle, &text),
        }
    })
}

fn read_parent(pid: i32) -> Option<i32> {
    let status = read_lossy(format!("/proc/{pid}/status"))?;
    find_field(&status, "PPid:")?.parse().ok()
}

/// Finds the risks of a process. `maps` is the text of its `/proc/PID/maps`.
fn judge_process(process: &Process, maps: &str, children: Children) -> Vec<Risk> {
    let mut risks = Vec::new();
    if GENERATORS.iter().any(|name| maps.contains(name)) {
        risks.push(Risk::RandomNumbers);
    }
    if maps.contains("/_psutil_linux.") && !is_psutil_harmless(process, children)
        || maps.contains("/libjvm.so") && children != Children::None
    {
        risks.push(Risk::StartTimes);
    }
    risks
}

/// Knows the programs that load psutil, and keep no process of it that could change a result.
fn is_psutil_harmless(process: &Process, children: Children) -> bool {
    let words = Vec::from_iter(process.cmdline.iter().map(String::as_str));
    match words[..] {
        // Inspect's server keeps one for each job of `exec_remote`, but none for a `bash_session`.
        [program, ..] if program.ends_with("/inspect-sandbox-tools") => children != Children::Other,
        // Aider calls psutil only on Windows.
        [_, "-m", "aider", ..] => true,
        [_, script, ..] if script.ends_with("/aider") => true,
        _ => process.comm == "aider",
    }
}

/// Warns of open files of the cgroup that this host lacks, if there are any.
pub(crate) fn note_missing_cgroup_files(bundle: &Path, paths: &[String]) -> io::Result<()> {
    if paths.is_empty() {
        return Ok(());
    }
    let paths = join_names(paths);
    let text = format!(
        "the cgroups of this host lack {paths}, which processes hold open: restart programs that \
         follow their use of memory or CPU there"
    );
    append_warning(bundle, &text)
}

fn join_names(names: &[String]) -> String {
    match names.split_at(names.len().min(MAX_NAMED)) {
        (all, []) => all.join(", "),
        (first, more) => format!("{} and {} more", first.join(", "), more.len()),
    }
}

fn append_warning(bundle: &Path, text: &str) -> io::Result<()> {
    let path = bundle.join(WARNING_FILE);
    let mut file = File::options().create(true).append(true).open(path)?;
    writeln!(file, "{text}")
}

pub(crate) fn read_random_risk(bundle: &Path) -> Option<String> {
    fs::read_to_string(bundle.join(RANDOM_FILE)).ok()
}

pub(crate) fn read_start_time_users(bundle: &Path) -> Option<String> {
    fs::read_to_string(bundle.join(START_TIMES_FILE)).ok()
}

/// Reads the other warnings that the restore of a sandbox left.
pub(crate) fn read_risks(bundle: &Path) -> Option<String> {
    let text = fs::read_to_string(bundle.join(WARNING_FILE)).ok()?;
    Some(text.trim_end().replace('\n', "; "))
}

#[cfg(test)]
mod tests {
    use super::Risk::{RandomNumbers, StartTimes};
    use super::*;

    const PSUTIL: &str = "/psutil/_psutil_linux.abi3.so";

    fn judge(comm: &str, cmdline: &str, mapped: &str, children: Children) -> Vec<Risk> {
        let process = Process {
            pid: 70,
            inside_pid: 7,
            comm: comm.into(),
            cmdline: cmdline.split(' ').map(String::from).collect(),
        };
        let maps = format!("1000-2000 r-xp 0 00:2a 7 {mapped}\n");
        judge_process(&process, &maps, children)
    }

    #[test]
    fn risks_follow_from_the_mapped_files() {
        let judge = |path, children| judge("main", "main", path, children);
        assert_eq!(judge("/opt/bin/node", Children::Other), [RandomNumbers]);
        assert!(judge("/home/node/bin/sh", Children::Other).is_empty());
        assert_eq!(judge("/jdk/libjvm.so", Children::None), [RandomNumbers]);
        let parent = judge("/jdk/libjvm.so", Children::OnTerminals);
        assert_eq!(parent, [RandomNumbers, StartTimes]);
        assert_eq!(judge(PSUTIL, Children::None), [StartTimes]);
    }

    #[test]
    fn psutil_is_no_risk_in_aider_and_in_inspects_server_without_jobs() {
        let is_safe = |comm, cmdline, children| judge(comm, cmdline, PSUTIL, children).is_empty();
        assert!(is_safe("aider", "python3 -E /bin/aider", Children::Other));
        assert!(is_safe("python3", "python3 /bin/aider", Children::Other));
        assert!(is_safe("python3", "python3 -m aider --yes", Children::None));
        assert!(!is_safe("python3", "python3 test.py aider", Children::None));
        let server = "/var/tmp/.tools/inspect-sandbox-tools server";
        assert!(is_safe("inspect-sandbox", server, Children::OnTerminals));
        assert!(!is_safe("inspect-sandbox", server, Children::Other));
    }
}
