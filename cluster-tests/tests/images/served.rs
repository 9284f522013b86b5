//! Images that arrive on demand without `shared-contents`, as on Linux 6.1, and the room for them.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use tidepool_cluster_tests::host::is_init;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, rootfs, run_command, wait_until};

use super::{list_dir, run};
use crate::agents::send_request;

const DATA_BYTES: u64 = 24 << 20;
const CHECK: &str = "cd /; sha256sum --quiet -c data.sum";
const READER: &str = ": > /go; setsid sh -c 'while [ ! -s /go ]; do sleep 0.05; done; \
    sha256sum /data > /part; mv /part /read' >/dev/null 2>&1 &";

/// Returns a fleet whose second host lacks the images `one` and `two`. They differ in a few bytes.
fn start_stock_host() -> Fleet {
    start_stock_host_with("used")
}

fn start_stock_host_with(fetch: &str) -> Fleet {
    let mut fleet = Fleet::new(1);
    let dir = tempfile::tempdir().unwrap();
    let (small, root) = (rootfs(), dir.path().join("root"));
    let [small, root] = [small, &root].map(|path| path.to_str().unwrap());
    let fill = format!("cp -a $0 $1; head -c {DATA_BYTES} /dev/urandom > $1/data");
    run_command("sh", &["-ec", &fill, small, root]);
    for name in ["one", "two"] {
        let change = "cd $0; echo $1 | tee -a data > a-name; sha256sum data > data.sum";
        run_command("sh", &["-ec", change, root, name]);
        fleet.host(0).cli(["image", "import", name, root]).json();
    }
    fleet.add_host_without_store();
    let stock = fleet.host_mut(1);
    stock.stop();
    stock.add_option("--without-shortcut", "shared-contents");
    stock.add_option("--image-fetch", fetch);
    stock.start();
    fleet
}

fn create(host: &TestHost, name: &str, image: &str) -> String {
    let request = ["sandbox", "create", name, image, "--host", "host-1"];
    id_of(&host.cli(request).json())
}

/// Returns the bytes that the host's machine receives during some work.
fn count_received(host: &TestHost, work: impl FnOnce()) -> u64 {
    let read = || -> u64 {
        let table = fs::read_to_string(format!("/proc/{}/net/dev", host.daemon_pid())).unwrap();
        let rows = table.lines().filter_map(|line| line.split_once(':'));
        let rows = rows.filter(|(name, _)| name.trim() != "lo");
        rows.filter_map(|(_, row)| row.split_whitespace().next()?.parse::<u64>().ok())
            .sum()
    };
    let before = read();
    work();
    read() - before
}

fn list_image_servers(host: &TestHost) -> Vec<String> {
    let is_own = |dir: PathBuf| dir.starts_with(host.state().join("fs/images"));
    let all = fs::read_dir("/proc").unwrap().flatten();
    let own = all.filter(|p| fs::read_link(p.path().join("cwd")).is_ok_and(is_own));
    own.filter_map(|p| p.file_name().into_string().ok())
        .collect()
}

fn wait_for_blocked_read(host: &TestHost, id: &str) {
    let waits = |pid: &u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.is_ok_and(|stat| stat.contains(") D "))
    };
    wait_until("a read waits", || host.processes(id).iter().any(waits));
}

/// Runs no program of the image, which could not be fetched now.
fn start_reader(host: &TestHost, id: &str) {
    let init = host.processes(id).into_iter().find(is_init).unwrap();
    let mut go = fs::File::options()
        .write(true)
        .open(format!("/proc/{init}/root/go"))
        .unwrap();
    go.write_all(b"\n").unwrap();
}

fn check_reader(host: &TestHost) {
    let compare =
        "until [ -e /read ]; do sleep 0.05; done; cut -c-64 /read /data.sum | uniq | wc -l";
    assert_eq!(run(host, compare), "1\n");
}

#[test]
fn host_fetches_what_is_read_and_no_chunk_that_another_image_holds() {
    let mut fleet = start_stock_host();
    let stock = fleet.host(1);
    let at_start = count_received(stock, || {
        create(stock, "a", "one");
        run(stock, "sha256sum /a-name");
    });
    assert!(at_start < DATA_BYTES / 3, "{at_start}");
    assert!(count_received(stock, || drop(run(stock, CHECK))) > DATA_BYTES * 3 / 4);

    fleet.host_mut(1).stop();
    fleet.host_mut(1).start();
    let stock = fleet.host(1);
    create(stock, "b", "two");
    let again = count_received(stock, || drop(stock.exec("b", CHECK)));
    assert!(again < DATA_BYTES / 10, "{again}");
    assert_eq!(stdout_of(&stock.exec("b", "cat /a-name")), "two\n");
}

#[test]
fn read_waits_for_the_next_daemon_and_a_sandbox_is_restored_after_the_end_of_both_servers() {
    let mut fleet = start_stock_host();
    let id = create(fleet.host(1), "a", "one");
    run(fleet.host(1), READER);
    let stock = fleet.host_mut(1);
    stock.kill();
    start_reader(stock, &id);
    stock.start();
    check_reader(stock);

    run(stock, "setsid sleep 999 >/dev/null 2>&1 &");
    let (servers, old) = (list_image_servers(stock).join(" "), stock.processes(&id));
    run_command("sh", &["-c", "kill -STOP $0; kill -KILL $0", &servers]);
    wait_until("the sandbox is restored", || {
        stock.processes(&id).iter().any(|pid| !old.contains(pid))
            && stock.cli(["sandbox", "show", "a"]).json()["state"] == "running"
    });
    run(stock, &format!("{CHECK}; seq 2 | tac"));
}

#[test]
fn fork_and_rolled_back_sandbox_are_restored_after_the_end_of_their_image() {
    let fleet = start_stock_host();
    let stock = fleet.host(1);
    create(stock, "a", "one");
    stock.cli(["fork", "a", "f", "--host", "host-1"]).json();
    run(stock, "touch /undone");
    stock.cli(["rollback", "a", "--to", "@1"]).json();
    let show = |name: &str| stock.cli(["sandbox", "show", name]).json();
    let epochs = ["a", "f"].map(|name| (name, show(name)["epoch"].clone()));
    let servers = list_image_servers(stock).join(" ");
    run_command("sh", &["-c", "kill -STOP $0; kill -KILL $0", &servers]);
    for (name, epoch) in epochs {
        wait_until("the sandbox is restored", || {
            let shown = show(name);
            shown["epoch"] != epoch && shown["state"] == "running"
        });
        stock.exec(name, CHECK);
    }
}

#[test]
fn long_wait_for_an_image_masks_only_the_sandbox_that_reads() {
    let mut fleet = start_stock_host();
    let stock = fleet.host_mut(1);
    stock.stop();
    stock.add_option("--mask-lost-time", "10s");
    stock.start();
    let id = create(stock, "a", "one");
    create(stock, "other", "one");
    run(stock, READER);
    let images = stock.state().join("fs/images");
    let set_flag = |flag: &str| {
        let script = "find $0 -xdev -maxdepth 2 -type f -size +1M -exec chattr $1 {} +";
        run_command("sh", &["-ec", script, images.to_str().unwrap(), flag]);
    };
    set_flag("+i");
    start_reader(stock, &id);
    let masked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let show = || stock.cli(["sandbox", "show", "a"]).json();
        wait_until("it is masked", || show()["mask"][0]["kind"] == "time_lost");
    }));
    set_flag("-i");
    masked.unwrap();
    check_reader(stock);
    assert_eq!(crate::masks::read_mask(stock, "other"), [""; 0]);
}

#[test]
fn sandbox_that_is_frozen_within_a_read_goes_on_when_the_store_is_back() {
    let fleet = start_stock_host();
    let (store, stock) = (fleet.host(0).daemon_pid().to_string(), fleet.host(1));
    let id = create(stock, "a", "one");
    run(stock, READER);
    run_command("kill", &["-STOP", &store]);
    start_reader(stock, &id);
    wait_for_blocked_read(stock, &id);
    wait_until("the lease has ended", || {
        send_request(stock, "GET /metrics", "").contains("tidepool_host_ready 0")
    });
    run_command("kill", &["-CONT", &store]);
    run(stock, "echo > /go");
    check_reader(stock);
}

#[test]
fn complete_image_needs_no_server_for_a_new_sandbox() {
    let fleet = start_stock_host_with("all");
    let stock = fleet.host(1);
    create(stock, "a", "one");
    let image = list_dir(stock, "fs/images").remove(0);
    wait_until("the image is complete", || image.join("complete").exists());
    create(stock, "b", "one");
    run(stock, CHECK);
    stock.cli(["sandbox", "rm", "--forget", "a"]).json();
    wait_until("the server ends", || list_image_servers(stock).is_empty());
    stock.exec("b", CHECK);
}

#[test]
fn server_gives_up_a_read_once_no_container_has_its_image() {
    let mut fleet = start_stock_host();
    let id = create(fleet.host(1), "a", "one");
    run(fleet.host(1), READER);
    let stock = fleet.host_mut(1);
    stock.kill();
    start_reader(stock, &id);
    wait_for_blocked_read(stock, &id);
    // The last unmount waits for the read, and no daemon supplies it.
    stock.kill_sandbox(&id);
    let mut unmount = Command::new("umount");
    unmount.arg("-l").arg(stock.sandbox_dir(&id).join("merged"));
    let mut unmount = unmount.spawn().unwrap();
    wait_until("the unmount ends", || unmount.try_wait().unwrap().is_some());
    wait_until("the server ends", || list_image_servers(stock).is_empty());
    stock.start();
    create(stock, "b", "one");
    stock.exec("b", CHECK);
}

#[test]
fn unused_images_make_room_for_the_next_one() {
    let mut host = TestHost::prepare();
    host.use_own_disk(512);
    host.add_option("--without-shortcut", "shared-contents");
    host.add_option("--keep-disk", "32MiB");
    host.start();
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_str().unwrap();
    for number in 0..12 {
        let name = format!("task-{number}");
        run_command("sh", &["-c", "yes $1 | head -c 60M > $0/data", root, &name]);
        host.cli(["image", "import", &name, root]).json();
        host.cli(["sandbox", "create", "a", &name]).json();
        host.cli(["sandbox", "rm", "--forget", "a"]).json();
    }
    assert!(list_dir(&host, "fs/images").len() < 8);
}
