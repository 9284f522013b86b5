//! Copies and commands in sandboxes whose directories are not as they expect.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{stdout_of, verdict_of};
use tidepool_cluster_tests::{SharedHost, run_command, wait_until};
use tidepool_proto::api::files::FileQuery;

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

/// The host writes such a file into the tool's pipe, which each dump reads.
#[test]
fn large_upload_stays_whole_beside_dumps_and_fails_with_its_cause() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    let local = dir.path().join("large").display().to_string();
    run_command("sh", &["-c", "head -c 60000001 /dev/urandom >$0", &local]);
    let sum = run_command("sh", &["-c", "cksum <$0", &local]);
    host.cli("sandbox create a small --disk 128M".split(' '))
        .json();
    host.cli(["fork", "a", "b"]).json();
    host.cli(["restore", "a", "--force"]).json();
    for name in ["a", "b"] {
        let target = format!("{name}:/large");
        let mut copy = host.command(["cp", &local, &target]).spawn().unwrap();
        let mut sleepers = 0;
        let status = loop {
            let turn = host.exec(name, "sleep 999 >/dev/null 2>&1 &");
            sleepers += 1;
            if !["processes", "full"].contains(&verdict_of(&turn)) {
                // The upload's turn came between the command and its turn, and has the sleeper.
                let number = turn["turn"]["turn"].as_u64().unwrap();
                let earlier = host.api().ask(calls::list_turns(name, number - 1, 1));
                let earlier = &earlier.unwrap()[0];
                let is_upload = earlier.command.contains("/large");
                assert!(is_upload && earlier.verdict.processes(), "{earlier:?}");
                break copy.wait().unwrap();
            }
            if let Some(status) = copy.try_wait().unwrap() {
                break status;
            }
        };
        assert!(status.success());
        host.cli(["restore", name, "--force"]).json();
        let seen = stdout_of(&host.exec(name, "cksum </large"));
        assert_eq!(seen.trim(), sum.trim());
        wait_until("each sleeper is back", || {
            let count = host.exec(name, "grep -lsx sleep /proc/[0-9]*/comm | wc -l");
            stdout_of(&count).trim() == sleepers.to_string()
        });
    }
    host.exec("a", "head -c 30000000 /dev/urandom >/ballast");
    let refused = host.cli(["cp", &local, "a:/second"]);
    assert!(refused.stderr.contains("No space left"), "{refused:?}");

    let query = FileQuery {
        path: "/large".into(),
        key: "once".into(),
        ..FileQuery::default()
    };
    let write = |byte| calls::write_file("b", &query, vec![byte; 3 << 20].into());
    for _ in 0..2 {
        assert_eq!(host.api().ask(write(1)).unwrap().bytes, 3 << 20);
    }
    let refused = host.api().ask(write(2)).unwrap_err();
    assert!(
        format!("{refused:#}").contains("other content"),
        "{refused:#}"
    );
}

#[test]
fn stalled_upload_writes_nothing_after_a_later_request_with_its_key() {
    const HALF: usize = 2 << 20;
    let host = SharedHost::borrow();
    host.create("a");
    let begin = |key: &str, byte: u8| {
        let path = format!("/v1/sandboxes/a/files/content?path=/file&key={key}");
        let head = format!(
            "Host: a\r\nConnection: close\r\nContent-Length: {}",
            2 * HALF
        );
        let mut stream = UnixStream::connect(host.socket()).unwrap();
        write!(stream, "PUT {path} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
        stream.write_all(&vec![byte; HALF]).unwrap();
        move || {
            stream.write_all(&vec![byte; HALF]).unwrap();
            std::io::read_to_string(stream).unwrap()[9..12].to_owned()
        }
    };
    let read = || stdout_of(&host.exec("a", "tr -s a-z </file; wc -c </file"));
    for (key, stalled, retried, status) in
        [("same", b'a', b'a', "200"), ("other", b'b', b'c', "409")]
    {
        let end_stalled = begin(key, stalled);
        let has_begun = format!(
            "until [ \"$(head -c1 /file)\" = {} ]; do :; done 2>&-",
            stalled as char
        );
        host.exec("a", &has_begun);
        assert_eq!(begin(key, retried)(), "200");
        assert_eq!(read(), format!("{}{}\n", retried as char, 2 * HALF));
        assert_eq!(begin(&format!("{key}-next"), b'n')(), "200");
        assert_eq!(end_stalled(), status);
        assert_eq!(read(), format!("n{}\n", 2 * HALF));
    }
}
