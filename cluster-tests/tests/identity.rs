//! Programs that remember the numbers of their files go on after restores and forks.

use tidepool_cluster_tests::counter::ask_counter;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::{TestHost, rootfs, run_command};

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
    assert_eq!(exit_code_of(&host.exec("a", SERVER)), Some(0));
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

#[test]
fn git_is_told_once_to_ignore_the_numbers_of_files() {
    let host = TestHost::new();
    host.create("a");
    let count = "grep -c 'checkStat = minimal' /etc/gitconfig";
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&host.exec("a", count)), "1\n");
    host.exec("a", "rm /etc/gitconfig");
    host.kill_and_restore("a");
    assert_eq!(
        exit_code_of(&host.exec("a", "test -e /etc/gitconfig")),
        Some(1)
    );
}
