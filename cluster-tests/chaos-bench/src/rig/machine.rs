//! One machine with a host: its processes, its death, and its removal in whatever state it is.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidepool_cluster_tests::{TestHost, wait_until};

const DISK_MIB: u64 = 2048;

pub(crate) struct Machine {
    pub(crate) host: TestHost,
    /// Its number in the network, and in its host's name.
    pub(crate) number: u64,
    netns_inode: u64,
}

impl Machine {
    /// Prepares a machine with a disk of its own. Its daemon does not run yet.
    pub(crate) fn new(number: u64, netns: File, options: Vec<String>) -> Self {
        let netns_inode = netns.metadata().expect("an open namespace").ino();
        let mut host = TestHost::in_network(netns, options.into_iter().map(Into::into).collect());
        host.use_own_disk(DISK_MIB);
        Self {
            host,
            number,
            netns_inode,
        }
    }

    pub(crate) fn name(&self) -> String {
        format!("host-{}", self.number)
    }

    /// Lists the daemon and all its helpers, also kinds that this test has never heard of.
    pub(crate) fn list_own_processes(&self) -> Vec<u32> {
        let is_here = |dir: &PathBuf| {
            fs::metadata(dir.join("ns/net")).is_ok_and(|netns| netns.ino() == self.netns_inode)
        };
        let dirs = list_dir("/proc").filter(is_here);
        dirs.filter_map(|dir| dir.file_name()?.to_str()?.parse().ok())
            .collect()
    }

    /// Lists the cgroups of the host and its sandboxes, children first.
    fn list_cgroups(&self) -> Vec<PathBuf> {
        let roots = list_dir("/sys/fs/cgroup").chain(["/sys/fs/cgroup".into()]);
        let name = self.host.cgroup_name();
        roots.flat_map(|root| list_tree(root.join(&name))).collect()
    }

    pub(crate) fn list_sandbox_processes(&self) -> Vec<u32> {
        let read = |cgroup: PathBuf| fs::read_to_string(cgroup.join("cgroup.procs")).ok();
        let lists: String = self.list_cgroups().into_iter().filter_map(read).collect();
        lists.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Ends all its processes. The next daemon finds that the machine has booted since.
    pub(crate) fn cut_power(&mut self) {
        // Stopped first, so that no process sees the end of another.
        for pid in self.list_own_processes() {
            send_signal(pid, Signal::STOP);
        }
        wait_until("all processes of a machine end", || {
            let pids = [self.list_sandbox_processes(), self.list_own_processes()].concat();
            for pid in &pids {
                send_signal(*pid, Signal::KILL);
            }
            // The freezer of cgroup version 1 holds killed processes.
            for cgroup in self.list_cgroups() {
                let _ = fs::write(cgroup.join("freezer.state"), "THAWED");
            }
            pids.is_empty()
        });
        self.host.kill();
        for dir in list_dir(self.host.state().join("sandboxes")) {
            let path = dir.join("local.json");
            let text = fs::read(&path).unwrap_or_default();
            if let Ok(mut record) = serde_json::from_slice::<Value>(&text) {
                record["boot_id"] = "an earlier boot".into();
                fs::write(path, record.to_string()).expect("the record can be written");
            }
        }
    }
}

/// Needs no daemon, since a violation may have left none that works. Its mounts end with the run.
impl Drop for Machine {
    fn drop(&mut self) {
        let state = self.host.state();
        let _ = Command::new("fsfreeze")
            .arg("--unfreeze")
            .arg(&state)
            .output();
        self.cut_power();
        wait_until("the cgroups of a machine are empty", || {
            self.list_cgroups()
                .iter()
                .all(|cgroup| fs::remove_dir(cgroup).is_ok())
        });
        for claim in list_dir("/run/tidepool-ids") {
            if fs::read_to_string(&claim).is_ok_and(|owner| Path::new(&owner).starts_with(&state)) {
                let _ = fs::remove_file(claim);
            }
        }
        self.host.stop_for_good();
    }
}

/// Signals a process, unless it has ended.
pub(crate) fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        let _ = kill_process(pid, signal);
    }
}

/// Returns the name and first argument of a process, such as `tidepool-host lease-guard`.
pub(crate) fn describe_process(pid: u32) -> String {
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let line = read("cmdline");
    format!(
        "{} {}",
        read("comm").trim(),
        line.split('\0').nth(1).unwrap_or_default()
    )
}

pub(super) fn list_dir(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn list_tree(dir: PathBuf) -> Vec<PathBuf> {
    if !dir.is_dir() {
        return Vec::new();
    }
    list_dir(dir.clone())
        .flat_map(list_tree)
        .chain([dir])
        .collect()
}
