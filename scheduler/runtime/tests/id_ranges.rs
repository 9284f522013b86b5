//! Sandboxes run in user namespaces, each with host ids of its own.

use std::fs;
use std::os::unix::fs::MetadataExt;
use tidepool_runtime::{ExitStatus, HostMount, InitClient, SandboxName, SandboxSpec};

use crate::common::{self, Host, KEY, eventually, exec, output, unique};

/// Files and other objects of root and of another user, held by a process of that user.
const OBJECTS: &str = r#"
echo mine > /root/file; echo hers > /home/ann/file; echo shared > /dev/shm/file
python3 -c '
import os
os.chown("/home/ann/file", 1000, 100); os.chown("/dev/shm/file", 1000, 100)
os.setxattr("/root/file", "security.capability", bytes.fromhex("0100000200040000000000000000000000000000"))
os.setxattr("/root/file", "system.posix_acl_access", bytes.fromhex(
    "02000000" "01000600ffffffff" "02000400e8030000" "04000400ffffffff" "10000400ffffffff" "20000400ffffffff"))'
cat > /tmp/hold.py <<'END'
import os, socket, time
os.setgroups([7]); os.setgid(100); os.setuid(1000)
gone = open("/tmp/gone", "w+"); gone.write("gone"); gone.flush(); os.unlink("/tmp/gone")
server = socket.socket(socket.AF_UNIX); server.bind("/tmp/socket"); server.listen()
print("ready", flush=True)
while True:
    peer, _ = server.accept(); gone.seek(0)
    me = os.fstat(gone.fileno())
    peer.sendall(f"{os.getuid()} {os.getgid()} {os.getgroups()} {gone.read()} {me.st_uid}".encode()); peer.close()
END
python3 /tmp/hold.py > /tmp/log 2>&1 &"#;

/// Prints the owners and attributes of the objects as seen inside. The last line is the OOM score
/// adjustment, which init sets to 100 for jobs.
const LOOK: &str = r#"stat -c %u:%g /root/file /home/ann/file /dev/shm/file /tmp/socket /etc
python3 -c '
import os, socket
print(os.getxattr("/root/file", "security.capability").hex(), os.getxattr("/root/file", "system.posix_acl_access").hex()[24:40])
s = socket.socket(socket.AF_UNIX); s.connect("/tmp/socket"); print(s.recv(100).decode())
try: open("/proc/1/mem", "rb").read(1); print("read the key")
except OSError: pass'
cat /proc/self/oom_score_adj"#;

/// Returns the host's id of root inside: the owner of init.
async fn find_root_id(host: &Host, name: &SandboxName) -> u32 {
    let processes = host
        .runtime
        .resources()
        .processes(name)
        .await
        .expect("processes");
    let init = processes.iter().find(|p| p.inside_pid == 1).expect("init");
    let status = fs::read_to_string(format!("/proc/{}/status", init.pid)).expect("its status");
    let ids = status.lines().find_map(|l| l.strip_prefix("Uid:"));
    let id = ids.and_then(|l| l.split_whitespace().next());
    id.and_then(|id| id.parse().ok()).expect("a user")
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_fork_has_other_host_ids_and_the_same_inside() {
    let host = Host::new().await;
    let (parent, client) = host.sandbox("ids").await;
    exec(&client, OBJECTS).await;
    eventually(&client, "test -s /tmp/log").await;
    let before = output(&client, LOOK).await;
    assert!(
        before.starts_with("0:0\n1000:100\n1000:100\n1000:100\n0:0\n")
            && before.ends_with("1000 100 [7] gone 1000\n100"),
        "{before}"
    );

    let images = host.dir.path().join("images");
    host.runtime.pause(&parent).await.expect("paused");
    host.runtime
        .checkpoint(&parent, &images)
        .await
        .expect("checkpointed");
    for image in fs::read_dir(&images).expect("images").flatten() {
        assert_eq!(image.metadata().expect("there").uid(), 0, "{image:?}");
    }
    let upper = host
        .runtime
        .resources()
        .layers(&parent)
        .expect("layers")
        .upper;
    let stored = fs::metadata(upper.join("home/ann/file")).expect("on disk");
    assert_eq!((stored.uid(), stored.gid()), (1000, 100), "ids as inside");
    let fork = unique("ids");
    let layers = host.layers_with(&fork, &upper);
    host.runtime.resume(&parent).await.expect("resumed");
    host.runtime
        .restore(&fork, &common::spec(), &layers, &images)
        .await
        .expect("restored");

    let first = find_root_id(&host, &parent).await;
    let second = find_root_id(&host, &fork).await;
    assert!(first != 0 && second != 0 && first.abs_diff(second) >= 65536);
    let copy = host.runtime.connect(&fork, &KEY).await.expect("connected");
    assert_eq!(output(&copy, LOOK).await, before);
    exec(&copy, "echo new > /root/new").await;
    let made = fs::metadata(layers.upper.join("root/new")).expect("on disk");
    assert_eq!((made.uid(), made.gid()), (0, 0));
    for name in [&parent, &fork] {
        host.runtime.destroy(name).await.expect("destroyed");
    }
    assert_eq!(host.leftovers(), Vec::<String>::new());
}

/// A program that opens at most `max` inotify instances, prints their number, and then runs
/// `after`.
fn open_watches(max: u32, after: &str) -> String {
    format!(
        "/usr/bin/python3 -c '
import ctypes, resource, time
hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
libc = ctypes.CDLL(None); n = 0
while n < {max} and libc.inotify_init() >= 0: n += 1
print(n, flush=True); {after}'"
    )
}

/// Lets a process inside hold 512 inotify instances, or as many as one user may have.
async fn hold_watches(client: &InitClient) -> u32 {
    let script = open_watches(512, "time.sleep(1000)");
    exec(client, &format!("{script} > /tmp/n 2>&1 &")).await;
    eventually(client, "test -s /tmp/n").await;
    output(client, "cat /tmp/n")
        .await
        .parse()
        .expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn inotify_instances_of_sandboxes_do_not_count_for_root_outside() {
    let host = Host::new().await;
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_user_instances").expect("a limit");
    let limit: u32 = limit.trim().parse().expect("a number");
    let (name, client) = host.sandbox("watches").await;
    assert_eq!(hold_watches(&client).await, limit.min(512));
    let images = host.dir.path().join("images");
    host.runtime
        .checkpoint(&name, &images)
        .await
        .expect("checkpointed");
    // Restored sandboxes must not count either, although CRIU creates their user namespaces.
    for _ in 0..2 {
        let copy = unique("watches");
        let layers = host.layers_with(
            &copy,
            &host
                .runtime
                .resources()
                .layers(&name)
                .expect("layers")
                .upper,
        );
        host.runtime
            .restore(&copy, &common::spec(), &layers, &images)
            .await
            .expect("restored");
    }
    // Other programs of this machine may hold some.
    let outside = common::sh(&open_watches(limit, "pass"));
    let outside: u32 = outside.trim().parse().expect("a number");
    assert!(outside > limit / 2, "{outside} of {limit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn root_inside_is_root_in_host_mounts_but_not_in_the_network() {
    let host = Host::new().await;
    let shared = host.dir.path().join("shared");
    fs::create_dir(&shared).expect("made");
    fs::write(shared.join("secret"), "readable").expect("written");
    common::sh(&format!("chmod 600 {}/secret", shared.display()));
    let mount = |target: &str, read_only| HostMount {
        source: shared.clone(),
        target: target.into(),
        read_only,
    };
    let spec = SandboxSpec {
        mounts: vec![mount("/mnt/rw", false), mount("/mnt/ro", true)],
        ..common::spec()
    };
    let (_, client) = host.sandbox_with("mounts", &spec).await;
    let script = "cat /mnt/ro/secret; echo x > /mnt/rw/new; stat -c ' %u:%g' /mnt/ro/new";
    assert_eq!(output(&client, script).await, "readable 0:0");
    let refused = "echo x > /mnt/ro/other";
    assert_ne!(exec(&client, refused).await.status, ExitStatus::Code(0));
    let made = fs::metadata(shared.join("new")).expect("there");
    assert_eq!((made.uid(), made.gid()), (0, 0));
    let raw = "python3 -c 'import socket; socket.socket(socket.AF_PACKET, socket.SOCK_RAW)'";
    assert_ne!(exec(&client, raw).await.status, ExitStatus::Code(0));
}
