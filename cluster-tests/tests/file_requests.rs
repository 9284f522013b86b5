//! Copies and commands in sandboxes whose directories are not as they expect.

use std::fs;

use tidepool_cluster_tests::SharedHost;
use tidepool_cluster_tests::output::stdout_of;

/// Keeps making and removing files in `/logs`, beside 100 that stay.
const CHURN: &str = "mkdir /logs; cd /logs; for i in $(seq 100); do echo $i >keep$i; done
    python3 -c '
import os
while True:
    for i in range(50): open(f\"{i}.tmp\", \"w\").write(\"x\" * i)
    for i in range(50): os.remove(f\"{i}.tmp\")' >/dev/null 2>&1 &";

#[test]
fn copies_need_no_workdir_follow_links_and_skip_vanished_files() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    let local = |name: &str| dir.path().join(name).display().to_string();
    let print = |script: &str| stdout_of(&host.exec("a", script));
    let create = "sandbox create a small --workdir /code/new";
    host.cli(create.split(' ')).json();
    assert_eq!(print("[ $PPID != 1 ] && pwd"), "/code/new\n");

    fs::create_dir_all(local("project/cache")).unwrap();
    fs::write(local("project/cache/note"), "hello").unwrap();
    print("mkdir /data; ln -s /data cache");
    for _ in 0..2 {
        host.cli(["cp", &local("project/."), "a:/code/new"]).json();
    }
    assert_eq!(print("[ -L cache ] && cat /data/note"), "hello");
    print("rm cache; echo file >cache");
    let refused = host.cli(["cp", &local("project/."), "a:/code/new"]);
    assert!(refused.stderr.contains("cache"), "{refused:?}");

    host.exec("a", CHURN);
    for round in 0..3 {
        let out = local(&format!("out{round}"));
        host.cli(["cp", "a:/logs", &out]).json();
        let names = fs::read_dir(out).unwrap().map(|e| e.unwrap().file_name());
        let kept = names.filter(|name| name.to_string_lossy().starts_with("keep"));
        assert_eq!(kept.count(), 100);
    }

    print("rm -r /code; kill -9 -1");
    host.cli(["cp", "a:/data/note", &local("note")]).json();
    host.cli(["cp", &local("note"), "a:/root/again"]).json();
    let refused = host.cli(["exec", "a", "--", "true"]);
    assert!(refused.stderr.contains("/code/new"), "{refused:?}");
    let again = host.cli("exec a -w / -- cat /root/again".split(' ')).json();
    assert_eq!(stdout_of(&again), "hello");
}
