//! The program of a service beside its init. `test_compose_reference.py` compares its life with
//! that of a container.

use serde_json::json;
use tidepool_cluster_tests::SharedHost;
use tidepool_cluster_tests::api::calls;

use super::{build_request, create_group, run, run_in};

/// Prints each way into init that is open. `PTRACE_SEIZE` stops nothing.
const PRY: &str = r#"python3 -c '
import ctypes, os
for path in ["mem", "environ", "fd/0", "fd/1", "fd/3", "fd/4", "root/etc/passwd"]:
    try: os.open(f"/proc/1/{path}", os.O_RDONLY | os.O_NONBLOCK); print(path)
    except PermissionError: pass
libc = ctypes.CDLL(None)
if libc.ptrace(0x4206, 1, 0, 0) == 0: print("ptrace")
if libc.syscall(438, libc.syscall(434, 1, 0), 0, 0) >= 0: print("pidfd_getfd")'"#;

#[test]
fn signals_pass_through_init_whose_memory_and_descriptors_stay_closed() {
    let host = SharedHost::borrow();
    let program = "trap 'echo HUP >>/got' HUP; : >/got; sleep 999 & while :; do wait; done
        echo never >/proc/1/fd/1";
    let group = json!({"services": [
        {"name": "a", "image": "small", "command": ["sh", "-c", program],
         "restart": {"policy": "always"}},
    ]});
    let created = host
        .api()
        .ask(calls::create_sandbox(&build_request("g", group)));
    let warnings = created.unwrap().warnings.concat();
    assert!(warnings.contains("opens /proc/1/fd"), "{warnings}");
    for count in 1..=2 {
        assert_eq!(run_in(&host, "g/a", PRY), "");
        let signal = format!(
            "until [ -e /got ]; do sleep .05; done; kill -HUP 1
            until [ $(wc -l </got) = {count} ]; do sleep .05; done"
        );
        run_in(&host, "g/a", &signal);
        run(&host, "restore --force g");
    }
}

#[test]
fn watcher_of_a_replaced_bind_keeps_the_old_file_over_a_restore() {
    let host = SharedHost::borrow();
    let mount = json!({"volume": "v", "target": "/conf", "subpath": "issue", "read_only": true});
    let group = json!({"volumes": [{"name": "v"}], "services": [
        {"name": "editor", "image": "small", "mounts": [{"volume": "v", "target": "/etc"}]},
        {"name": "reader", "image": "small", "mounts": [mount]},
    ]});
    create_group(&host, "g", group);
    let follow = "tail -f /conf >/seen 2>&1 & until grep -qs inotify /proc/$!/fdinfo/*; do :; done";
    run_in(&host, "g/reader", follow);
    let edit = "exec 7>>/etc/issue; sleep 999 >/dev/null 2>&1 & sed -i s/^/new/ /etc/issue";
    run_in(&host, "g/editor", edit);
    let restored = host.kill_and_restore("g");
    assert_eq!(restored["processes_restored"], 2, "{restored}");
    run_in(&host, "g/editor", "echo late >>/proc/*/fd/7");
    let check = "until grep -q late /seen; do sleep .05; done; ! grep new /conf";
    run_in(&host, "g/reader", check);
}

#[test]
fn service_that_has_ended_is_not_healthy() {
    let host = SharedHost::borrow();
    let group = json!({"services": [
        {"name": "a", "image": "small", "command": ["true"], "health_check": {"argv": ["true"]}},
        {"name": "b", "image": "small", "depends_on": [{"service": "a", "condition": "healthy"}]},
    ]});
    let created = host
        .api()
        .ask(calls::create_sandbox(&build_request("g", group)));
    let refusal = format!("{:?}", created.unwrap_err());
    assert!(refusal.contains("service a ended with code 0"), "{refusal}");
}

#[test]
fn group_comes_back_after_files_have_replaced_the_directories_of_its_mounts() {
    let host = SharedHost::borrow();
    let whole = json!({"volume": "v", "target": "/usr/local"});
    let part = json!({"volume": "v", "target": "/part", "subpath": "games"});
    let group = json!({"volumes": [{"name": "v"}], "services": [
        {"name": "editor", "image": "small", "mounts": [whole]},
        {"name": "user", "image": "small", "mounts": [whole, part],
         "tmpfs": [{"target": "/usr/local/src/tmp"}]},
    ]});
    create_group(&host, "g", group);
    run_in(&host, "g/user", "sleep 999 >/dev/null 2>&1 &");
    run_in(
        &host,
        "g/editor",
        "cd /usr/local; rm -r src games; echo file | tee src games",
    );
    assert_eq!(run(&host, "restore --force g")["processes_restored"], 1);
    let anew = run(&host, "restore --force --files-only g").to_string();
    assert_eq!(anew.matches("it cannot mount").count(), 2, "{anew}");
    assert_eq!(run_in(&host, "g/user", "cat /usr/local/src"), "file");
}
