//! The OCI configuration of a sandbox, which `Containers` writes into its bundle as `config.json`.
//!
//! It follows the defaults of container engines.

use super::cgroup_view::CgroupMount;
use super::seccomp;
use crate::config::SandboxSpec;
use crate::own_size::{CPU_DIR, PROC_FILES, locate_cover};
use crate::resources::id_range::IdRange;
use crate::resources::record::Record;
use crate::root::device_number::DEVICE_PATH;
use crate::root::stage::Stage;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use tidepool_proto::api::groups::{CAPABILITIES, TmpfsMount};

/// The path of init inside the sandbox.
pub(super) const INIT_PATH: &str = "/.tidepool/init";

/// Files that tell about the host. Directories are not among them: the OCI runtime covers each
/// with a memory file system, which CRIU packs by starting three programs while the sandbox is
/// frozen.
///
/// The directories of hardware in `/proc` stay visible. Only the host's root may write there.
const MASKED_FILES: &[&str] = &[
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/timer_list",
    "/proc/timer_stats",
];

/// Directories that are covered with an empty one.
const HIDDEN_DIRS: &[&str] = &["/sys/devices/virtual/powercap", "/sys/firmware"];

const READ_ONLY_PATHS: &[&str] = &[
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

pub(crate) const DEFAULT_PIDS: u32 = 4096;

/// The creator of a container's user namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UserNamespace {
    /// The host, on the sandbox's stage.
    Host,
    /// CRIU, which restores the container.
    Criu,
}

fn kernel_mount(target: &str, kind: &str, options: &[&str]) -> Value {
    json!({"destination": target, "type": kind, "source": kind, "options": options})
}

/// Returns whether a container gets the file with its device number. Dumps of earlier releases have
/// no such mount, and a restore could not make its mount point.
fn mounts_device_number(stage: Stage<'_>, user_namespace: UserNamespace) -> bool {
    let point = stage.root().join(DEVICE_PATH.trim_start_matches('/'));
    user_namespace == UserNamespace::Host || point.symlink_metadata().is_ok()
}

fn build_mounts(
    spec: &SandboxSpec,
    stage: Stage<'_>,
    user_namespace: UserNamespace,
    cgroups: &[CgroupMount],
) -> Vec<Value> {
    let shm_size = match spec.shm_bytes {
        Some(bytes) => format!("size={bytes}"),
        None => "size=524288k".into(),
    };
    let mut mounts = vec![
        kernel_mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        kernel_mount(
            "/dev",
            "tmpfs",
            &["nosuid", "strictatime", "mode=755", "size=65536k"],
        ),
        kernel_mount(
            "/dev/pts",
            "devpts",
            &[
                "nosuid",
                "noexec",
                "newinstance",
                "ptmxmode=0666",
                "mode=0620",
                "gid=5",
            ],
        ),
        kernel_mount(
            "/dev/shm",
            "tmpfs",
            &["nosuid", "noexec", "nodev", "mode=1777", &shm_size],
        ),
    ];
    let bind_with = |source: &Path, target: &Path, options: &[&str]| {
        let options = [&["bind", "rprivate", "nosuid", "nodev"], options].concat();
        json!({"destination": target, "type": "bind", "source": source, "options": options})
    };
    mounts.push(bind_with(
        &stage.sys(),
        Path::new("/sys"),
        &["noexec", "ro"],
    ));
    mounts.extend(
        cgroups
            .iter()
            .map(|m| bind_with(&m.source, &m.point, &["noexec", "ro"])),
    );
    let hidden = HIDDEN_DIRS.iter().map(Path::new).filter(|d| d.is_dir());
    mounts.extend(hidden.map(|dir| bind_with(&stage.empty(), dir, &["noexec", "ro"])));
    if spec.own_size {
        // The kernel mounts a new `/proc` in a nested namespace only if nothing covers the old one.
        let in_proc = PROC_FILES.into_iter().filter(|_| !spec.nested_namespaces);
        let cover = |at| bind_with(&locate_cover(stage, at), Path::new(at), &["noexec", "ro"]);
        mounts.extend(in_proc.chain([CPU_DIR]).map(cover));
    }
    mounts.push(bind_with(&stage.init(), Path::new(INIT_PATH), &["ro"]));
    if mounts_device_number(stage, user_namespace) {
        mounts.push(bind_with(&stage.device(), Path::new(DEVICE_PATH), &["ro"]));
    }
    // Unlike the files of the host, these may have set-id programs.
    mounts.extend(spec.bound_dirs.iter().enumerate().map(|(index, dir)| {
        let access = if dir.read_only { "ro" } else { "rw" };
        json!({
            "destination": dir.path, "type": "bind", "source": stage.bound_dir(index),
            "options": ["bind", "rprivate", "nodev", access],
        })
    }));
    let first_own = mounts.len();
    mounts.extend(spec.mounts.iter().enumerate().map(|(index, m)| {
        let access = if m.read_only { "ro" } else { "rw" };
        bind_with(&stage.host_mount(index), &m.target, &[access])
    }));
    if spec.member.is_some() || !spec.tmpfs.is_empty() {
        mounts.extend(spec.tmpfs.iter().map(build_tmpfs));
        // A mount would hide an earlier one below it.
        let read_target = |mount: &Value| mount["destination"].as_str().map(PathBuf::from);
        mounts[first_own..].sort_by_cached_key(read_target);
    }
    mounts
}

fn build_tmpfs(tmpfs: &TmpfsMount) -> Value {
    let mode = format!("mode={:o}", tmpfs.mode.unwrap_or(0o1777));
    let size = tmpfs.size_bytes.map(|bytes| format!("size={bytes}"));
    let mut options = vec!["nosuid", "nodev", &mode];
    options.extend(size.as_deref());
    kernel_mount(&tmpfs.target, "tmpfs", &options)
}

/// Lists the capabilities of init: those of its jobs, and the one that shields its memory from
/// them.
fn list_init_capabilities() -> Vec<String> {
    let of_jobs = CAPABILITIES.iter().map(|name| format!("CAP_{name}"));
    (of_jobs.chain([tidepool_init::SHIELD_CAPABILITY_NAME.into()])).collect()
}

/// Builds the content of `config.json`.
///
/// It names no network namespace: the OCI runtime starts in that of the sandbox. With a `filter`,
/// init loads that filter of system calls, and the OCI runtime loads none.
pub(crate) fn build(
    record: &Record,
    spec: &SandboxSpec,
    user_namespace: UserNamespace,
    cgroups: &[CgroupMount],
    filter: Option<&str>,
) -> Value {
    let stage = Stage(&record.stage);
    let mounts = build_mounts(spec, stage, user_namespace, cgroups);
    let mut capabilities = list_init_capabilities();
    let mut arguments = vec![INIT_PATH];
    if let Some(filter) = filter {
        capabilities.push("CAP_SYS_ADMIN".into());
        arguments.extend([tidepool_init::CONFINE_ARGUMENT, filter]);
    }
    let profile = (filter.is_none()).then(|| seccomp::build_profile(spec.nested_namespaces));
    let map = json!([{
        "containerID": 0,
        "hostID": record.ids.root_id(),
        "size": IdRange::SIZE,
    }]);
    let user_namespace = match user_namespace {
        UserNamespace::Host => json!({"type": "user", "path": stage.user_namespace()}),
        UserNamespace::Criu => json!({"type": "user"}),
    };
    let mut resources = json!({
        "devices": [{"allow": false, "access": "rwm"}],
        "pids": {"limit": spec.pids.unwrap_or(DEFAULT_PIDS)},
    });
    if let Some(bytes) = spec.memory_bytes {
        resources["memory"] = json!({"limit": bytes});
    }
    let path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    let port =
        (record.member).map(|own| format!("{}={}", tidepool_init::PORT_VARIABLE, own.init_port));
    let env = Vec::from_iter([path.to_owned()].into_iter().chain(port));
    // The kernel mounts a new `/proc` in a nested namespace only if nothing covers the old one.
    let covers_proc = !spec.nested_namespaces;
    json!({
        "ociVersion": "1.0.2",
        "process": {
            "terminal": false,
            "user": {"uid": 0, "gid": 0},
            "args": arguments,
            "env": env,
            "cwd": "/",
            "capabilities": {
                "bounding": capabilities,
                "effective": capabilities,
                "permitted": capabilities,
            },
            // Set-id programs such as sudo give only the ids and capabilities of the sandbox.
            "noNewPrivileges": false,
        },
        "root": {"path": stage.root(), "readonly": false},
        "hostname": spec.hostname_or(&record.name),
        "mounts": mounts,
        "linux": {
            "cgroupsPath": format!("/{}", record.cgroup),
            "uidMappings": map,
            "gidMappings": map,
            "namespaces": [
                user_namespace,
                {"type": "pid"},
                {"type": "ipc"},
                {"type": "uts"},
                {"type": "mount"},
                {"type": "cgroup"},
            ],
            "resources": resources,
            "seccomp": profile,
            "maskedPaths": if covers_proc { MASKED_FILES } else { &[] },
            "readonlyPaths": if covers_proc { READ_ONLY_PATHS } else { &[] },
        },
    })
}
