//! Containers that a host makes ahead during a series of creations.

use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{TestHost, wait_until};

const DESCRIBE: &str = "cat /proc/sys/kernel/hostname /etc/hostname /etc/hosts; id -u; env | sort
    ls -A / /etc/tidepool /.tidepool; cut -d' ' -f2,3 /proc/mounts; grep -E 'Cap|Seccomp' /proc/self/status";

fn begin_series(host: &TestHost, prefix: &str) -> String {
    for number in 0..3 {
        host.create(&format!("{prefix}-{number}"));
    }
    wait_for_spare(host)
}

fn wait_for_spare(host: &TestHost) -> String {
    let is_created = |id: &String| {
        let pid_file = host.state().join(format!("run/sandboxes/{id}/init.pid"));
        pid_file.exists()
    };
    let mut spare = None;
    wait_until("a spare container waits", || {
        spare = host.list_spares().into_iter().find(is_created);
        spare.is_some()
    });
    spare.unwrap()
}

fn create(host: &TestHost, options: &str) -> String {
    let line = format!("sandbox create {options} --image small");
    id_of(&host.cli(line.split(' ')).json())
}

#[test]
fn sandbox_in_a_spare_container_is_like_any_other() {
    let host = TestHost::new();
    let options = "a --env COLOUR=blue --workdir /tmp --user 7";
    create(&host, options);
    let expected = stdout_of(&host.exec("a", DESCRIBE));
    assert!(expected.starts_with("a\n") && expected.contains("COLOUR=blue"));
    host.cli(["sandbox", "rm", "--forget", "a"]).json();

    let spare = begin_series(&host, "first");
    let waiting = host.processes(&spare);
    assert_ne!(create(&host, "other --pids 50"), spare);
    assert_eq!(create(&host, options), spare);
    assert!(waiting.contains(&host.processes(&spare)[0]));
    assert_eq!(stdout_of(&host.exec("a", DESCRIBE)), expected);

    host.exec("a", "sleep 1d >/dev/null 2>&1 & echo $! >/tmp/pid");
    host.kill_and_restore("a");
    let script = "cat /proc/$(cat /tmp/pid)/comm /proc/sys/kernel/hostname";
    assert_eq!(stdout_of(&host.exec("a", script)), "sleep\na\n");
}

#[test]
fn spare_container_fails_no_creation_and_outlives_no_daemon() {
    let mut host = TestHost::new();
    let killed = begin_series(&host, "first");
    host.kill_sandbox(&killed);
    assert_eq!(create(&host, "a"), killed);
    assert!(stdout_of(&host.exec("a", DESCRIBE)).starts_with("a\n"));

    let of_killed_daemon = wait_for_spare(&host);
    host.kill();
    host.start();
    let of_stopped_daemon = begin_series(&host, "second");
    host.stop();
    for id in [of_killed_daemon, of_stopped_daemon] {
        let mut left = host.find_leftovers(std::slice::from_ref(&id));
        left.retain(|line| line.contains(&id));
        assert_eq!(left, [""; 0]);
        assert!(!host.sandbox_dir(&id).exists());
    }
}
