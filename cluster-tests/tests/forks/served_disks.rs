//! Disks whose contents come when they are read, while their servers, daemon and store fail.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tidepool_cluster_tests::output::{
    CommandOutput, EXIT_CORRUPTION, EXIT_UNAVAILABLE, exit_code_of, id_of, stdout_of,
};
use tidepool_cluster_tests::{TestHost, run_command, wait_until};

use crate::faults::{flip_bits, measure_segments};
use crate::round_trips::count_parts;

const MAKE_FILES: &str = "cd /root; for f in a b c; do head -c 3M /dev/urandom > $f; done
    sha256sum a b c > sums";
/// Keeps those files out of the pieces that a container's start reads. A start that meets damage
/// fails, since the old disk gives chunks back only once it has been replaced.
const MAKE_MARGINS: &str = "cd /root; for f in 0 z; do head -c 256K /dev/urandom > $f; done";
const CHECK_FILES: &str = "cd /root; sha256sum --quiet --ignore-missing -c sums";
/// Writes and checks random sectors of `a` without the page cache, until `/root/stop` exists.
const CHURN: &str = r#"
import hashlib, mmap, os, random
model = bytearray(open("/root/a", "rb").read())
file, buffer = os.open("/root/a", os.O_RDWR | os.O_DIRECT), memoryview(mmap.mmap(-1, 1 << 20))
open("/root/churning", "w").close()
while not os.path.exists("/root/stop"):
    at, size = 512 * random.randrange(4096), 512 * random.choice([1, 3, 8, 70, 2000])
    if random.randrange(3):
        assert os.preadv(file, [buffer[:size]], at) == size
        assert bytes(buffer[:size]) == model[at : at + size]
    else:
        model[at : at + size] = buffer[:size] = os.urandom(size)
        assert os.pwritev(file, [buffer[:size]], at) == size
open("/root/sums", "w").write(hashlib.sha256(model).hexdigest() + "  a\n")
"#;

/// The base of a disk, as `docs/reference/formats.md` describes it.
struct Base {
    file: File,
    contents: std::ops::Range<u64>,
    marks_at: u64,
}

impl Base {
    fn open(host: &TestHost, id: &str) -> Self {
        let path = host.sandbox_dir(id).join("disk.base");
        let file = File::options().read(true).write(true).open(path).unwrap();
        let [start, end, marks_at] = [40, 32, 24].map(|back| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, file.metadata().unwrap().len() - back)
                .unwrap();
            u64::from_le_bytes(bytes)
        });
        Self {
            file,
            contents: start..end,
            marks_at,
        }
    }

    fn read_marks(&self) -> Vec<u8> {
        let mut marks = vec![0; self.contents.clone().step_by(32 << 10).count()];
        self.file.read_exact_at(&mut marks, self.marks_at).unwrap();
        marks
    }

    /// Undoes the background fetch, which does not begin again while its daemon lives.
    fn forget_contents(&self) {
        wait_until("all contents are here", || !self.read_marks().contains(&0));
        self.file
            .write_all_at(&vec![0; self.read_marks().len()], self.marks_at)
            .unwrap();
        let zeros = vec![0; (self.contents.end - self.contents.start) as usize];
        self.file.write_all_at(&zeros, self.contents.start).unwrap();
    }
}

/// Returns a host with the restored sandbox `a`, and its id.
fn start_served() -> (TestHost, String) {
    // A host that is short of space serves no disks.
    let host = TestHost::with_options(["--keep-disk=256MiB".into()]);
    let id = id_of(&host.create("a"));
    run_inside(&host, MAKE_FILES);
    host.cli(["restore", "--force", "a"]).json();
    (host, id)
}

fn run_inside(host: &TestHost, script: &str) -> serde_json::Value {
    host.exec("a", script)
}

/// Waits for the server of a disk and its twin. Returns their pids in that order.
fn find_servers(host: &TestHost, id: &str) -> [String; 2] {
    let mut found = Vec::new();
    wait_until("a disk has a server and a twin", || {
        let all = fs::read_dir("/proc").unwrap().flatten();
        let own =
            all.filter(|p| fs::read_link(p.path().join("cwd")).ok() == Some(host.sandbox_dir(id)));
        let own = own.filter_map(|p| {
            let is_twin = fs::read_dir(p.path().join("task")).ok()?.count() == 1;
            Some((is_twin, p.file_name().into_string().ok()?))
        });
        found = own.collect();
        found.sort();
        matches!(found[..], [(false, _), (true, _)])
    });
    [0, 1].map(|at| found[at].1.clone())
}

fn wait_for_end(pid: &str) {
    wait_until("a server ends", || {
        fs::read_link(format!("/proc/{pid}/cwd")).is_err()
    });
}

fn kill(pid: &str) {
    run_command("sh", &["-c", "kill -KILL $0", pid]);
    wait_for_end(pid);
}

#[test]
fn second_disk_of_a_checkpoint_gets_the_pieces_that_the_first_has_read() {
    let (mut host, id) = start_served();
    let base = Base::open(&host, &id);
    base.forget_contents();
    run_inside(&host, "head -c 1 /root/a /root/c | wc -c");
    wait_until("the list is saved", || {
        count_parts(&host, "learned", "disk") >= 2
    });
    host.cli(["sandbox", "rm", "a"]).json();
    host.stop();
    host.start();
    host.cli(["restore", "a"]).json();
    let count = || count_parts(&host, "prefetched", "disk");
    wait_until("the pieces come unasked", || count() >= 2);
    assert!(count() < base.read_marks().len() as u64 / 2);
    run_inside(&host, CHECK_FILES);
}

#[test]
fn disk_survives_kills_of_one_server_and_its_sandbox_is_restored_after_those_of_both() {
    let (host, id) = start_served();
    let mut churn = host.command(["exec", "a", "--", "python3", "-c", CHURN]);
    let churn = churn.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("it begins", || {
        host.upper_dir(&id).join("root/churning").exists()
    });
    for round in 0..20 {
        kill(&find_servers(&host, &id)[usize::from(round % 10 == 5)]);
    }
    host.touch_inside(&id, "/root/stop");
    let churned = CommandOutput::wait_for(churn).json();
    assert_eq!(exit_code_of(&churned), Some(0), "{churned}");

    let ([server, twin], old) = (find_servers(&host, &id), host.processes(&id));
    run_command(
        "sh",
        &["-c", "kill -STOP $0; kill -KILL $1 $0", &server, &twin],
    );
    wait_until("the sandbox is restored", || {
        host.processes(&id).iter().any(|pid| !old.contains(pid))
            && host.cli(["sandbox", "show", "a"]).json()["state"] == "running"
    });
    run_inside(&host, CHECK_FILES);
    let servers = find_servers(&host, &id);
    host.cli(["sandbox", "rm", "a"]).json();
    servers.iter().for_each(|pid| wait_for_end(pid));
}

#[test]
fn contents_come_before_a_checkpoint_drops_them_and_a_read_waits_for_the_next_daemon() {
    let (mut host, id) = start_served();
    let base = Base::open(&host, &id);
    base.forget_contents();
    let first = run_inside(&host, "true");
    assert_eq!(first["turn"]["stats"]["captured_bytes"], 0, "{first}");
    // Each file has 96 pieces.
    assert_eq!(
        base.read_marks()[112..],
        vec![0; base.read_marks().len() - 112]
    );
    run_inside(&host, "rm /root/b");
    assert_eq!(base.read_marks()[112..192], [1; 80]);
    assert_eq!(
        base.read_marks()[208..],
        vec![0; base.read_marks().len() - 208]
    );

    host.kill();
    let mut reader = Command::new("sha256sum");
    reader
        .arg("c")
        .current_dir(host.upper_dir(&id).join("root"));
    let reader = reader.stdout(Stdio::piped()).spawn().unwrap();
    wait_until("the read waits", || {
        fs::read_to_string(format!("/proc/{}/stat", reader.id()))
            .unwrap()
            .contains(") D ")
    });
    kill(&find_servers(&host, &id)[0]);
    host.start();
    let read = String::from_utf8(reader.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(read, stdout_of(&run_inside(&host, "grep ' c$' /root/sums")));
    run_inside(&host, CHECK_FILES);
}

#[test]
fn chunk_that_failed_once_keeps_no_later_fork_from_having_a_server() {
    let (host, id) = start_served();
    let base = Base::open(&host, &id);
    base.forget_contents();
    // Let a slice in the first file begin beyond the end of its chunk.
    let slices_at = base.marks_at + base.read_marks().len() as u64;
    let offset = (1u64 << 30).to_le_bytes();
    let damaged = base.file.write_all_at(&offset, slices_at + 20 * 56 + 8);
    damaged.unwrap();
    host.cli(["exec", "a", "--", "sh", "-c", CHECK_FILES]);
    wait_until("the sandbox is restored", || {
        host.log().contains("restored a sandbox")
    });
    let has_server = |id: &str| host.sandbox_dir(id).join("disk.base").exists();
    assert!(!has_server(&id));
    host.cli(["fork", "a", "b"]).json();
    assert!(has_server(&id_of(
        &host.cli(["sandbox", "show", "b"]).json()
    )));
}

#[test]
#[ignore = "waits for the time limit of a shutdown: ops/test --long"]
fn daemon_ends_although_a_capture_waits_for_contents() {
    let (mut host, id) = start_served();
    // Every command reads some small files, which are in the cache afterwards.
    run_inside(&host, "chmod g+w /root/sums");
    Base::open(&host, &id).forget_contents();
    // The server cannot ask for contents until the next daemon listens.
    fs::remove_file(host.sandbox_dir(&id).join("disk.sock")).unwrap();
    let change = ["exec", "a", "--key=k", "--", "chmod", "g+w", "/root/c"];
    let mut first = host.command(change).spawn().unwrap();
    let threads = format!("/proc/{}/task", host.daemon_pid());
    wait_until("the capture waits", || {
        let mut threads = fs::read_dir(&threads).unwrap().flatten();
        threads.any(|thread| {
            fs::read_to_string(thread.path().join("wchan")).is_ok_and(|at| at.contains("folio"))
        })
    });
    host.stop();
    first.kill().unwrap();
    first.wait().unwrap();
    host.start();
    host.cli(change).json();
    host.kill_and_restore("a");
    run_inside(
        &host,
        &format!("{CHECK_FILES} && find c -perm -g+w | grep c"),
    );
}

#[test]
fn sandbox_ends_when_it_needs_lost_contents_and_its_restore_is_refused() {
    let (mut host, id) = start_served();
    // A replaced disk would give the store its chunks back.
    wait_for_end_of_replaced_disks(&host);
    Base::open(&host, &id).forget_contents();
    host.stop();
    flip_bits(&host);
    host.start();
    let failed = host.cli(["exec", "a", "--", "cp", "/root/c", "/root/copy"]);
    failed.assert_refused(EXIT_UNAVAILABLE, "restore");
    wait_until("its restore has failed", || {
        host.log().contains("cannot restore a sandbox")
    });
    let refused = host.cli(["restore", "a"]);
    assert_eq!(refused.code, EXIT_CORRUPTION, "{refused:?}");
    assert!(refused.stderr.contains("--salvage"), "{refused:?}");
}

/// Damages some chunks of file contents that came after `spared`, and no node or recipe.
fn damage_contents(host: &TestHost, spared: &HashMap<PathBuf, u64>) {
    let mut damaged = 0;
    for path in measure_segments(host).into_keys() {
        let bytes = fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        // The start of a body: version 2, sealed and without links, of 16 to 64 KiB.
        let starts = (spared.get(&path).map_or(0, |len| *len as usize)..bytes.len())
            .filter(|at| matches!(bytes[*at..], [2, 2, _, 0x40..=0xff, 0, 0, ..]));
        for at in starts.step_by(20).map(|at| at + 100) {
            file.write_all_at(&[!bytes[at]], at as u64).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0);
}

fn wait_for_end_of_replaced_disks(host: &TestHost) {
    wait_until("no replaced disk is left", || {
        fs::read_dir(host.state().join("replaced")).unwrap().count() == 0
    });
}

#[test]
fn replaced_disk_gives_lost_chunks_back_and_verify_finds_damage_first() {
    let host = TestHost::with_options(["--keep-disk=256MiB".into()]);
    host.create("a");
    run_inside(&host, MAKE_MARGINS);
    let write_and_damage = |script| {
        let spared = measure_segments(&host);
        let turn = run_inside(&host, script)["turn"]["turn"].clone();
        damage_contents(&host, &spared);
        format!("@{turn}")
    };
    let first = write_and_damage(MAKE_FILES);
    let lazy = host.cli(["restore", "--force", "a"]).json();
    assert_eq!(lazy["contents_verified"], false, "{lazy}");
    run_inside(&host, CHECK_FILES);
    wait_for_end_of_replaced_disks(&host);

    // The checkpoint that a rollback leaves stays whole too.
    let second = write_and_damage("head -c 1M /dev/urandom > /root/d");
    host.cli(["rollback", "a", "--to", &first]).json();
    wait_for_end_of_replaced_disks(&host);
    let checked = host
        .cli(["rollback", "a", "--to", &second, "--verify"])
        .json();
    assert_eq!(checked["contents_verified"], true, "{checked}");
    assert!(
        checked["fetched_bytes"].as_u64().unwrap() > 10 << 20,
        "{checked}"
    );

    let third = write_and_damage("head -c 1M /dev/urandom > /root/e");
    run_inside(&host, "mv /root/e /tmp");
    for command in [
        ["fork", "a", "b", "--checkpoint"],
        ["restore", "--force", "a", "--checkpoint"],
    ] {
        let refused = host.cli(command.into_iter().chain([third.as_str(), "--verify"]));
        assert_eq!(refused.code, EXIT_CORRUPTION, "{refused:?}");
    }
    run_inside(&host, "test -s /tmp/e");
}

#[test]
fn replaced_disk_with_a_server_outlives_its_daemon_and_gives_lost_chunks_back() {
    let mut host = TestHost::with_options(["--keep-disk=256MiB".into()]);
    let id = id_of(&host.create("a"));
    run_inside(&host, MAKE_MARGINS);
    let spared = measure_segments(&host);
    run_inside(&host, MAKE_FILES);
    host.cli(["restore", "--force", "--verify", "a"]).json();
    assert!(!Base::open(&host, &id).read_marks().contains(&0));
    run_inside(
        &host,
        "cd /root; head -c 1M /dev/urandom > d; sha256sum d >> sums",
    );
    damage_contents(&host, &spared);
    host.cli(["restore", "--force", "a"]).json();
    host.kill();
    host.start();
    run_inside(&host, CHECK_FILES);
    wait_for_end_of_replaced_disks(&host);
    host.cli(["fork", "--verify", "a", "b"]).json();
}

#[test]
fn stop_gives_the_store_the_files_back_that_it_has_found_damaged() {
    let host = TestHost::new();
    host.create("a");
    let spared = measure_segments(&host);
    let write = "head -c 2M /dev/urandom >/root/f; sha1sum /root/f";
    let sum = stdout_of(&host.exec("a", write));
    damage_contents(&host, &spared);
    let refused = host.cli(["fork", "a", "b", "--verify"]);
    refused.assert_refused(EXIT_CORRUPTION, "chunk");
    host.wait_for_condition("damage_found");
    host.cli(["sandbox", "stop", "a"]).json();
    host.cli(["restore", "a", "--verify"]).json();
    assert_eq!(stdout_of(&host.exec("a", "sha1sum /root/f")), sum);
}
