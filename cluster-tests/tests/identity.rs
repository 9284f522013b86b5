//! Programs that remember the numbers of their files go on after restores and forks.

use tidepool_cluster_tests::counter::ask_counter;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, SharedHost, TestHost, rootfs, run_command};

/// Answers each connection with a number, like the counter. It keeps a connection to each database
/// and opens a short one for each request. Closing that would drop the locks of a stranger.
const SERVER: &str = r#"python3 -c '
import itertools, os, socket, sqlite3
server = socket.create_server(("127.0.0.1", 8000))
os.fork() and os._exit(0)
paths = ["/root/wal.db", "/root/journal.db", "/root/image.db", "/dev/shm/wal.db"]
kept = {path: sqlite3.connect(path, isolation_level=None) for path in paths}
empty = sqlite3.connect("/root/empty.db", isolation_level=None)
for path, db in kept.items():
    db.execute("pragma journal_mode=" + ("wal" if "wal" in path else "delete"))
    db.execute("create table t(n)")
for n in itertools.count(1):
    with server.accept()[0] as peer:
        for path, db in kept.items():
            short = sqlite3.connect(path)
            short.execute("select * from t").fetchall()
            short.close()
            db.execute("insert into t values (1)")
        if n == 2:
            empty.execute("create table t(n)")
        peer.sendall(b"%d" % n)' >/dev/null 2>&1"#;
/// Counts the rows of each database from another process.
const COUNT_ROWS: &str = r#"python3 -c '
import sqlite3
for path in ["/root/wal.db", "/root/journal.db", "/root/image.db", "/dev/shm/wal.db"]:
    print(*sqlite3.connect(path).execute("select count(*) from t").fetchone(), end=" ")'"#;

#[test]
fn open_sqlite_databases_keep_every_commit_over_restores_and_forks() {
    let host = TestHost::empty();
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let image = dir.path().join("image").display().to_string();
    let script = r#"cp -a "$0" "$1"; touch "$1/root/image.db""#;
    run_command("sh", &["-ec", script, rootfs().to_str().unwrap(), &image]);
    host.cli(["image", "import", "small", &image]).json();
    host.create("a");
    host.exec("a", SERVER);
    assert_eq!(ask_counter(&host, "a"), Some(1));
    let check = |name: &str, rows: u64| {
        for n in rows - 1..=rows {
            assert_eq!(ask_counter(&host, name), Some(n), "{name}");
            let counted = stdout_of(&host.exec(name, COUNT_ROWS));
            assert_eq!(counted, format!("{n} ").repeat(4), "{name}");
        }
    };
    host.cli(["fork", "a", "b"]).json();
    check("b", 3);
    host.cli(["restore", "--force", "b"]).json();
    check("b", 5);
    host.kill_and_restore("a");
    check("a", 3);
}

/// Makes entries of all kinds, and changes and moves files of the image.
const MAKE_FILES: &str = "cd /root; mkdir -p d/e moved; seq 300 | xargs -I N touch d/e/N
    rm d/e/*7 /etc/issue; ln -s x link; mkfifo fifo; ln fifo d/fifo; echo 1 > f; ln f d/f
    echo >> /etc/profile; mv /etc/motd moved; ln moved/motd d/motd; chown -h 1 /etc/os-release";
/// Prints their numbers as `stat`, `statx` and a listing report them, also to an ordinary user.
const LIST_NUMBERS: &str = r#"find / /root /etc /usr/bin -xdev -maxdepth 3 -printf '%p %D %i %n\n' \
        \( -path /dev -o -path /proc -o -path /sys -o -path /.tidepool \) -prune |
        grep -Ev '^/(dev|proc|sys|.tidepool|etc/hostname|etc/machine-id|etc/hosts) ' |
        awk '{print $1, $2, $3}' | sort
    stat -c '%d %i %h' /root/fifo /root/f /root/d/motd
    setpriv --reuid 1000 stat -c '%d %i' /etc/profile
    python3 -c 'import ctypes, os
print(ctypes.CDLL(None).ftok(b"/root/f", 1), os.stat("/dev").st_dev == os.stat("/").st_dev)
for d in "/root/moved", "/root/d": print(sorted((e.name, e.inode()) for e in os.scandir(d)))'"#;

fn list_numbers(host: &TestHost, sandbox: &str) -> Vec<String> {
    let listed = host.exec(sandbox, LIST_NUMBERS);
    stdout_of(&listed).lines().map(String::from).collect()
}

fn assert_same_numbers(before: &[String], after: &[String]) {
    let changed = Vec::from_iter(before.iter().zip(after).filter(|(a, b)| a != b).take(9));
    assert_eq!((changed, before.len()), (Vec::new(), after.len()));
}

#[test]
fn files_keep_their_numbers_in_restores_forks_and_on_another_host() {
    let mut fleet = Fleet::new(3);
    let host = fleet.host(0);
    host.create("a");
    host.exec(
        "a",
        &format!("set -e; {MAKE_FILES}; sleep 1000 <f >&- 2>&- &"),
    );
    let before = list_numbers(host, "a");
    assert!(before.len() > 1000, "{before:?}");
    let forked = host.cli(["fork", "a", "b"]).json();
    assert!(forked["sandbox"]["identity_lost"].is_null(), "{forked}");
    assert_same_numbers(&before, &list_numbers(host, "b"));
    host.cli(["restore", "--force", "--files-only", "b"]).json();
    assert_same_numbers(&before, &list_numbers(host, "b"));
    fleet.kill_machine(0);
    assert_same_numbers(&before, &list_numbers(fleet.host(1), "a"));
}

#[test]
fn restore_names_an_open_file_that_lost_its_number() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    // The handle of the original is unusable, as on a host that unpacks its images.
    host.exec(
        "a",
        "echo >> /etc/profile; sleep 1000 </etc/profile >&- 2>&- &",
    );
    let changed = host.upper_dir(&id).join("etc/profile");
    let script = "import os, sys; os.removexattr(sys.argv[1], 'trusted.overlay.origin')";
    run_command("python3", &["-c", script, changed.to_str().unwrap()]);
    host.exec("a", "echo >> /etc/profile");
    let restored = host.kill_and_restore("a");
    let warning = restored["sandbox"]["identity_lost"].to_string();
    assert!(warning.contains("/etc/profile"), "{restored}");
}

/// Leaves three listings halfway, with the names so far removed or not, and ends them on a signal.
const PAUSE_LISTINGS: &str = r#"mkfifo /tmp/go /tmp/said; mkdir /root/own; python3 -c '
import os
def walk(path, removes):
    for n in range(900):
        open(f"{path}/{n:0100}", "w").close()
    names, seen = os.listdir(path), []
    for entry in os.scandir(path):
        seen.append(entry.name)
        if removes and entry.name.isdigit():
            os.remove(entry)
        if len(seen) == 400:
            yield
    yield seen == names
walks = [walk("/root/own", True), walk("/var", True), walk("/usr", False)]
list(map(next, walks))
os.fork() and os._exit(0)
open("/tmp/go").read()
print(*map(next, walks), file=open("/tmp/said", "w"))' >/dev/null 2>&1"#;

#[test]
fn files_keep_their_times_and_listings_go_on_after_a_restore() {
    let host = SharedHost::borrow();
    host.create("a");
    host.exec("a", MAKE_FILES);
    host.exec("a", "mv /root/d/e /root/e");
    let list = "find /root /etc -exec stat -c '%n %y %z %w' {} + &&
        if [ -e /etc/gitconfig ]; then cat /etc/gitconfig; fi";
    let before = stdout_of(&host.exec("a", list));
    assert!(!before.contains("trustctime"));
    host.cli(["restore", "--force", "a"]).json();
    assert_eq!(stdout_of(&host.exec("a", list)), before);
    let idle = host.exec("a", "cd /root; chmod u+r f; ln f g; rm g; chmod u+r d");
    assert_eq!(idle["turn"]["verdict"], "clean", "{idle}");

    host.exec("a", PAUSE_LISTINGS);
    host.cli(["fork", "a", "b"]).json();
    for name in ["a", "b"] {
        let said = host.exec(name, "echo > /tmp/go; cat /tmp/said");
        assert_eq!(stdout_of(&said), "True True True\n", "{name}");
    }
}

#[test]
fn forks_that_share_a_base_have_all_files_and_go_their_own_ways() {
    // A host that is short of space serves no disks.
    let host = TestHost::with_options(["--keep-disk=256MiB".into()]);
    host.create("a");
    host.exec(
        "a",
        &format!("{MAKE_FILES}; head -c 9M /dev/urandom > large"),
    );
    let hash = "sha256sum /root/large /etc/profile";
    let (numbers, hashes) = (list_numbers(&host, "a"), stdout_of(&host.exec("a", hash)));
    let fetched = ["b", "c", "d", "e"].map(|name| {
        let forked = host.cli(["fork", "a", name]).json();
        assert_same_numbers(&numbers, &list_numbers(&host, name));
        assert_eq!(stdout_of(&host.exec(name, hash)), hashes);
        host.exec(name, &format!("echo {name} > /root/large"));
        forked["fetched_bytes"].as_u64().unwrap() > 0
    });
    assert_eq!(fetched, [true, false, false, false]);
    host.kill_and_restore("d");
    assert_eq!(stdout_of(&host.exec("d", "cat /root/large")), "d\n");
}
