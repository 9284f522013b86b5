//! Finds the settings of a machine that keep sandboxes from working, each with its cure. The
//! daemon's start and `--check` ask. A trial sandbox would show only the first, by an error number.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};
use tidepool_scheduler_core::cgroup_mounts::choose_cgroup_mounts;

use crate::config::Config;
use crate::state::limits::{Limits, Machine, read_available_bytes};
use crate::state::pod::check_pod;

const OLDEST_KERNEL: [u32; 2] = [6, 1];
/// With less memory or disk space, hardly any sandbox starts.
const LEAST_BYTES: u64 = 32 << 20;
const NAMESPACES: [&str; 7] = ["user", "mnt", "pid", "net", "ipc", "uts", "cgroup"];
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Binaries that the daemon runs, each with its Debian package.
const BINARIES: [(&str, &str); 3] = [("ip", "iproute2"), ("nft", "nftables"), ("tar", "tar")];

/// Describes each unfit setting of this machine and of the daemon's pod.
pub fn check_settings(state_dir: &Path) -> Vec<String> {
    let mut faults = check_pod(state_dir);
    if !rustix::process::geteuid().is_root() {
        faults.push("only root can run sandboxes; start tidepool-host as root".into());
    }
    faults.extend(judge_kernel(
        &rustix::system::uname().release().to_string_lossy(),
    ));
    faults.extend(judge_sysctls(read_sysctl));
    if let Ok(table) = fs::read("/proc/self/mountinfo") {
        let read = |root: &Path| fs::read(root.join("cgroup.controllers")).unwrap_or_default();
        faults.extend(judge_cgroups(&table, read));
    }
    // The first start makes the state directory.
    let state_dir = std::path::absolute(state_dir).unwrap_or_default();
    if let Some(mount) = state_dir.ancestors().find_map(|dir| statvfs(dir).ok()) {
        faults.extend(judge_state_mount(&state_dir, mount.f_flag));
    }
    if !Path::new("/dev/loop-control").exists() {
        faults.push("the disks of sandboxes need /dev/loop-control; run `modprobe loop`".into());
    }
    faults
}

/// Describes each option that does not fit this machine at present.
pub fn check_options(config: &Config) -> Vec<String> {
    let mut faults = Vec::from_iter(check_state_dir(config));
    if let Some(bytes @ ..LEAST_BYTES) = config.limits.total_memory {
        faults.push(format!(
            "--total-memory is only {bytes} bytes; give it a unit, as in 48GiB"
        ));
    }
    for (option, addr) in [
        ("--listen", config.listen),
        ("--metrics-listen", config.metrics_listen),
        ("--model-listen", config.model_listen),
    ] {
        // A running daemon may have the port.
        if let Some(addr) = addr
            && let Err(e) = TcpListener::bind((addr.ip(), 0))
        {
            faults.push(format!(
                "{option} {addr}: {e}; choose an address of this machine"
            ));
        }
    }
    faults
}

fn check_state_dir(config: &Config) -> Option<String> {
    let state_dir = std::path::absolute(&config.state_dir).ok()?;
    let dir = state_dir.ancestors().find(|dir| dir.exists())?;
    let shown = dir.display();
    if !dir.is_dir() {
        return Some(format!(
            "{shown} is no directory; choose another --state-dir"
        ));
    }
    let limits = Limits::choose(&config.limits, Machine::read(dir).ok()?, false);
    let free = read_available_bytes(dir).ok()?;
    let reserved = limits.count_reserved_disk();
    (free.saturating_sub(reserved) < LEAST_BYTES).then(|| {
        format!(
            "sandboxes have no space: {shown} has {} MiB free, and --keep-disk and --leave-disk \
             reserve {} MiB; add space, lower these options, or choose another --state-dir",
            free >> 20,
            reserved >> 20
        )
    })
}

/// Describes each binary that `PATH` lacks.
pub fn check_binaries() -> Vec<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = |name: &str| std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    let missing = BINARIES.iter().filter(|(name, _)| !is_found(name));
    missing
        .map(|(name, package)| format!("PATH has no `{name}`; install the package {package}"))
        .collect()
}

fn read_sysctl(name: &str) -> Option<u64> {
    let text = fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/")));
    text.ok()?.trim().parse().ok()
}

/// Warns a sandbox that is to make namespaces, if this machine denies that.
pub fn check_nested_namespaces() -> Option<String> {
    judge_nested_namespaces(read_sysctl)
}

fn judge_nested_namespaces(read: impl Fn(&str) -> Option<u64>) -> Option<String> {
    let name = "kernel.apparmor_restrict_unprivileged_userns";
    (read(name) == Some(1)).then(|| {
        format!(
            "the host's sysctl {name} is 1, so programs such as bubblewrap cannot make their \
             namespaces; set it to 0 on all hosts, for each boot"
        )
    })
}

fn judge_kernel(release: &str) -> Option<String> {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    let version = [numbers.next()?.ok()?, numbers.next()?.ok()?];
    let [major, minor] = OLDEST_KERNEL;
    (version < OLDEST_KERNEL)
        .then(|| format!("Linux {release} is too old; boot Linux {major}.{minor} or newer"))
}

fn judge_sysctls(read: impl Fn(&str) -> Option<u64>) -> Vec<String> {
    let mut faults = Vec::new();
    for kind in NAMESPACES {
        let name = format!("user.max_{kind}_namespaces");
        if read(&name) == Some(0) {
            faults.push(format!(
                "the kernel allows no {kind} namespaces, which containers need; run \
                 `sysctl -w {name}=65536`, and set that for each boot"
            ));
        }
    }
    if read("kernel.yama.ptrace_scope") == Some(3) {
        faults.push(
            "no process can be dumped while the sysctl kernel.yama.ptrace_scope is 3; set it to 1 \
             for each boot, and reboot"
                .into(),
        );
    }
    faults
}

/// `read_v2` returns the list of controllers at a mount point of cgroup version 2.
fn judge_cgroups(mount_table: &[u8], read_v2: impl Fn(&Path) -> Vec<u8>) -> Vec<String> {
    let mounts = choose_cgroup_mounts(mount_table).into_iter();
    let lists = mounts.map(|mount| match mount.kind {
        b"cgroup2" => read_v2(&mount.path()),
        _ => mount.super_options.to_vec(),
    });
    let names = Vec::from_iter(lists).join(&b',');
    let names = String::from_utf8_lossy(&names);
    let is_missing = |wanted: &&str| !names.split([',', ' ', '\n']).any(|name| name == *wanted);
    let describe = |name| {
        format!(
            "the limits of sandboxes need the cgroup controller {name}; boot without \
             `cgroup_disable={name}`, and mount cgroups at /sys/fs/cgroup"
        )
    };
    CONTROLLERS
        .into_iter()
        .filter(is_missing)
        .map(describe)
        .collect()
}

fn judge_state_mount(state_dir: &Path, flags: StatVfsMountFlags) -> Vec<String> {
    let (dir, mut faults) = (state_dir.display(), Vec::new());
    if flags.contains(StatVfsMountFlags::RDONLY) {
        faults.push(format!(
            "{dir} is on a read-only mount; choose another --state-dir"
        ));
    }
    if flags.contains(StatVfsMountFlags::NOEXEC) {
        let dir = dir.to_string();
        let dir = shlex::try_quote(&dir).unwrap_or_default();
        faults.push(format!(
            "containers cannot start, since the state directory is mounted with noexec; choose \
             another --state-dir, or run at each boot `mkdir -p {dir} && mount --bind {dir} {dir} \
             && mount -o remount,bind,exec {dir}`"
        ));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restriction_of_ubuntu_is_named_for_nested_namespaces() {
        let judge = |value| judge_nested_namespaces(|_| value);
        assert!(
            judge(Some(1))
                .unwrap()
                .contains("apparmor_restrict_unprivileged_userns")
        );
        assert_eq!((judge(Some(0)), judge(None)), (None, None));
    }

    #[test]
    fn only_a_kernel_before_the_oldest_is_named() {
        assert!(judge_kernel("5.15.0-1-azure").is_some() && judge_kernel("6.0").is_some());
        for release in ["6.1.0", "6.12+deb13", "10.0", "unknown"] {
            assert_eq!(judge_kernel(release), None, "{release}");
        }
    }

    #[test]
    fn absent_sysctl_is_no_fault() {
        let count = |value| judge_sysctls(|_| value).len();
        assert_eq!([None, Some(2), Some(3), Some(0)].map(count), [0, 0, 1, 7]);
    }

    #[test]
    fn controllers_of_both_cgroup_versions_count() {
        let table = b"1 0 0:1 / /a rw - cgroup c rw,cpu,cpuacct\n2 0 0:2 / /b rw - cgroup2 c rw";
        assert!(judge_cgroups(table, |_| b"memory pids\n".to_vec()).is_empty());
        let faults = judge_cgroups(table, |_| b"io pids\n".to_vec());
        assert!(faults.len() == 1 && faults[0].contains("controller memory"));
    }
}
