//! The OCI runtime loads the filter of system calls in a host's first container, and init in later
//! ones. Both confine alike.

use crate::common::{self, Host, KEY, output, sh, unique};
use std::fs;
use std::path::Path;
use std::process::Command;
use tidepool_runtime::{HostMount, INIT_BINARY, SandboxError, SandboxName, SandboxSpec, State};

const PTRACE_SECCOMP_GET_FILTER: u16 = 0x420c;
/// Prints the rights of init and of a job, and how init was started.
const SHOW_RIGHTS: &str = r#"for pid in 1 self; do
        while read -r line; do
            case $line in Cap*|NoNewPrivs*|Seccomp*|Speculation*|[UG]id*) echo $line; esac
        done <<<"$(cat /proc/$pid/status)"
    done
    tr '\0' ' ' </proc/1/cmdline"#;

#[derive(Debug, PartialEq)]
struct Confinement {
    rights: String,
    filter: Vec<u64>,
}

async fn read_confinement(host: &Host, name: &SandboxName) -> Confinement {
    let client = host.runtime.connect(name, &KEY).await.expect("connected");
    let rights = output(&client, SHOW_RIGHTS).await;
    let Ok(State::Running(running)) = host.runtime.state(name).await else {
        panic!("{name} has ended");
    };
    let filter = read_filter(running.init_pid);
    Confinement { rights, filter }
}

fn read_filter(pid: i32) -> Vec<u64> {
    let mut filter = vec![0u64; libc::BPF_MAXINSNS as usize];
    // SAFETY: the buffer holds the longest filter.
    let count = unsafe {
        assert_eq!(libc::ptrace(libc::PTRACE_SEIZE, pid, 0usize, 0usize), 0);
        libc::ptrace(libc::PTRACE_INTERRUPT, pid, 0usize, 0usize);
        libc::waitpid(pid, &mut 0, libc::__WALL);
        let request = PTRACE_SECCOMP_GET_FILTER.into();
        let count = libc::ptrace(request, pid, 0usize, filter.as_mut_ptr());
        libc::ptrace(libc::PTRACE_DETACH, pid, 0usize, 0usize);
        count
    };
    filter.truncate(count.try_into().expect("init has a filter"));
    filter
}

/// Returns the instruction that ends a filter with this action.
fn encode_return(action: u32) -> u64 {
    (u64::from(action) << 32) | u64::from(libc::BPF_RET)
}

fn is_filtered_by_runc(host: &Host, name: &SandboxName) -> bool {
    let config = host
        .dir
        .path()
        .join(format!("run/sandboxes/{name}/config.json"));
    fs::read_to_string(config)
        .expect("read")
        .contains("SCMP_ACT_ALLOW")
}

#[tokio::test(flavor = "multi_thread")]
async fn later_container_is_confined_like_the_first_also_as_a_spare_and_after_a_restore() {
    let host = Host::new().await;
    let mut filters = Vec::new();
    for nested_namespaces in [true, false] {
        let spec = SandboxSpec {
            nested_namespaces,
            ..common::spec()
        };
        let (first, _) = host.sandbox_with("first", &spec).await;
        assert!(is_filtered_by_runc(&host, &first));
        let wanted = read_confinement(&host, &first).await;

        let (later, _) = host.sandbox_with("later", &spec).await;
        let spare = unique("spare");
        let layers = host.layers(&spare);
        let made = host.runtime.create_spare(&spare, &spec, &layers).await;
        let completed = host
            .runtime
            .complete_spare(made.expect("made"), &spec, &KEY);
        completed.await.expect("completed");
        host.runtime.start(&spare).await.expect("started");
        for name in [&later, &spare] {
            assert!(!is_filtered_by_runc(&host, name));
            assert_eq!(read_confinement(&host, name).await, wanted);
        }

        let images = host.dir.path().join(format!("images-{later}"));
        host.runtime
            .checkpoint(&later, &images)
            .await
            .expect("dumped");
        host.runtime.destroy(&later).await.expect("destroyed");
        let layers = host.layers(&later);
        let restored = host.runtime.restore(&later, &spec, &layers, &images).await;
        restored.expect("restored");
        assert_eq!(read_confinement(&host, &later).await, wanted);
        filters.push(wanted.filter);
    }
    assert_ne!(filters[0], filters[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_of_a_build_and_that_of_a_sandbox_stay_apart() {
    let (host, spec) = (Host::new().await, common::spec());
    let build = async || {
        let name = unique("build");
        let layers = host.layers(&name);
        let created = host
            .runtime
            .create_for_build(&name, &spec, &layers, &KEY, Vec::new());
        let _watch = created.await.expect("created");
        host.runtime.start(&name).await.expect("started");
        read_confinement(&host, &name).await
    };
    let ask_daemon = encode_return(libc::SECCOMP_RET_USER_NOTIF);
    for _ in 0..2 {
        assert!(build().await.filter.contains(&ask_daemon));
        let (name, _) = host.sandbox("plain").await;
        let plain = read_confinement(&host, &name).await;
        assert!(!plain.filter.contains(&ask_daemon));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn container_with_a_mount_of_the_host_is_filtered_from_its_start() {
    let host = Host::new().await;
    host.sandbox("first").await;
    let source = host.dir.path().join("shared");
    fs::create_dir(&source).expect("a directory");
    let mount = HostMount {
        source,
        target: "/shared".into(),
        read_only: false,
    };
    let spec = SandboxSpec {
        mounts: vec![mount],
        ..common::spec()
    };
    let (name, _) = host.sandbox_with("mount", &spec).await;
    assert!(is_filtered_by_runc(&host, &name));
}

#[tokio::test(flavor = "multi_thread")]
async fn container_with_another_program_in_place_of_init_does_not_start() {
    let host = Host::new().await;
    host.sandbox("first").await;
    let name = unique("replaced");
    let (spec, layers) = (common::spec(), host.layers(&name));
    let created = host.runtime.create(&name, &spec, &layers, &KEY).await;
    let created = created.expect("created");
    let replace = |root: &Path, _| {
        fs::copy(root.join("usr/bin/true"), root.join(".tidepool/other"))?;
        fs::rename(root.join(".tidepool/other"), root.join(".tidepool/init"))
    };
    let replaced = host.runtime.resources().edit_files(&name, replace).await;
    replaced.expect("entered").expect("replaced");
    let started = host.runtime.start(&name).await;
    assert!(
        matches!(started, Err(SandboxError::Invalid(_))),
        "{started:?}"
    );
    let state = host.runtime.state(&name).await.expect("a state");
    assert_eq!(state, State::Created(created));
}

#[test]
fn init_ends_if_it_cannot_load_its_filter() {
    let dir = tempfile::tempdir().expect("a directory");
    let init = dir.path().join("init");
    fs::write(dir.path().join("bytes"), INIT_BINARY).expect("written");
    sh(&format!("cd {}; install bytes init", dir.path().display()));
    let run = |filter: &str| {
        let status = Command::new(&init).args(["confine", filter]).output();
        status.expect("started").status.code()
    };
    let allow_all = encode_return(libc::SECCOMP_RET_ALLOW);
    // With a valid filter, init goes on and finds no set-up.
    assert_eq!(run(&allow_all.to_string()), Some(64));
    for broken in ["", "allow", "0"] {
        assert_eq!(run(broken), Some(67), "{broken}");
    }
}
