//! Tells whether the daemon runs in a pod, and which settings that lacks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidepool_scheduler_core::mountinfo;

/// The kernel gives the machine's first namespace of process ids this number.
const FIRST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// The next pod has to find the mounts below these.
const WITH_MOUNTS: [&str; 2] = ["/run/netns", "/run/tidepool-stages"];
const OF_THE_NODE: [&str; 5] = [
    "/dev",
    "/dev/shm",
    "/run/tidepool-ids",
    "/run/tidepool-nat",
    "/sys/fs/cgroup",
];
const CAP_SYS_ADMIN: u32 = 21;

pub fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

fn identify(path: impl AsRef<Path>) -> Option<(u64, u64)> {
    fs::metadata(path)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

fn read_status(pid: &str, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status
        .lines()
        .find_map(|line| Some(line.strip_prefix(field)?.trim().to_owned()))
}

/// Returns whether a path below `/proc/PID` leads to the same object as for this process.
fn shares(pid: &str, path: &str) -> bool {
    let own = identify(format!("/proc/self/{path}"));
    own.is_some() && own == identify(format!("/proc/{pid}/{path}"))
}

/// Finds the nearest ancestor outside the pod: a process of the node's container runtime.
fn find_node_process() -> Option<String> {
    let mut ancestors = std::iter::successors(read_status("self", "PPid:"), |pid| {
        read_status(pid, "PPid:")
    });
    ancestors.find(|pid| pid != "0" && !shares(pid, "ns/mnt"))
}

/// Returns whether mounts below `path` also appear in the other table of mounts.
fn propagates(path: &Path, own_table: &[u8], other_table: &[u8]) -> bool {
    let above = mountinfo::parse(own_table).filter(|mount| path.starts_with(mount.path()));
    let nearest = above.max_by_key(|mount| mount.point.len());
    let group = nearest.and_then(|mount| mount.peer_group());
    group.is_some() && mountinfo::parse(other_table).any(|mount| mount.peer_group() == group)
}

/// Describes each setting that the daemon's pod lacks.
pub(crate) fn check_pod(state_dir: &Path) -> Vec<String> {
    let missing = if is_in_pod() {
        list_missing(state_dir)
    } else {
        Vec::new()
    };
    missing
        .iter()
        .map(|setting| format!("its pod lacks {setting}"))
        .collect()
}

fn list_missing(state_dir: &Path) -> Vec<String> {
    let rights = read_status("self", "CapEff:").and_then(|hex| u64::from_str_radix(&hex, 16).ok());
    if rights.is_some_and(|rights| rights & (1 << CAP_SYS_ADMIN) == 0) {
        return vec!["`privileged: true`, and can start no sandbox".into()];
    }
    if identify("/proc/self/ns/pid").is_some_and(|(_, number)| number != FIRST_PID_NAMESPACE) {
        return vec!["`hostPID: true`: sandboxes die with it, and every turn dumps them".into()];
    }
    let Some(node) = find_node_process() else {
        return Vec::new();
    };
    let mut missing = Vec::new();
    if !shares(&node, "ns/net") {
        missing.push("`hostNetwork: true`: sandboxes cannot start, or lose their network".into());
    }
    if !shares(&node, "ns/cgroup") {
        missing
            .push("the node's cgroup namespace, which containerd gives to privileged pods".into());
    }
    let own_paths = OF_THE_NODE
        .iter()
        .filter(|path| !shares(&node, &format!("root{path}")));
    missing.extend(own_paths.map(|path| format!("the host path {path}")));
    let [own, other] =
        ["self", &node].map(|pid| fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default());
    for path in WITH_MOUNTS.map(Path::new).into_iter().chain([state_dir]) {
        if !propagates(path, &own, &other) {
            missing.push(format!(
                "a host path at {} with `mountPropagation: Bidirectional`: the next pod cannot \
                 adopt the sandboxes",
                path.display()
            ));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nearest_mount_counts_and_only_as_a_peer_of_the_node() {
        let node = "1 0 8:1 / / rw shared:1 - ext4 a rw\n2 1 0:2 / /run rw shared:12 - tmpfs b rw";
        let pod = "5 0 0:9 / / rw shared:7 master:1 - overlay c rw\n\
                   6 5 8:1 /x /state rw shared:1 - ext4 a rw\n\
                   7 6 0:2 /y /state/own rw master:12 - tmpfs b rw";
        let reaches = |path| propagates(Path::new(path), pod.as_bytes(), node.as_bytes());
        assert!(reaches("/state") && reaches("/state/other"));
        assert!(!reaches("/state/own") && !reaches("/stateless"));
    }
}
