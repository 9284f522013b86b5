//! The ways in which a host spares round trips to the store. The tests of read lists for disks and
//! for memory are in `forks/`.

use std::fs;

use tidepool_cluster_tests::kernel::keep_all_shortcuts;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::{Fleet, TestHost, rootfs, wait_until};

use crate::agents::send_request;

/// Reads the metric of `learned` or `prefetched` parts.
pub(crate) fn count_parts(host: &TestHost, metric: &str, of: &str) -> u64 {
    let name = format!("tidepool_{metric}_parts_total{{of=\"{of}\"}} ");
    let metrics = send_request(host, "GET /metrics", "");
    let count = metrics.lines().find_map(|line| line.strip_prefix(&name));
    count.unwrap().parse().unwrap()
}

fn list_contents(host: &TestHost) -> Vec<Vec<u8>> {
    let pool = fs::read_dir(host.state().join("fs/contents")).unwrap();
    let paths = pool.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| !path.ends_with("boot"))
        .map(|path| fs::read(path).unwrap())
        .collect()
}

#[test]
fn next_host_fetches_the_files_that_were_read_and_knows_the_keys_that_were_used() {
    keep_all_shortcuts();
    let fleet = Fleet::with_options(2, |_| vec!["--image-fetch=used".into()]);
    let (first, second) = (fleet.host(0), fleet.host(1));
    let append = |host: &TestHost, key: &str| {
        let script = format!("echo {key} >> /root/log; tac /root/log");
        host.cli(["exec", "a", "--key", key, "--", "sh", "-c", &script])
            .json()
    };
    first.create("a");
    append(first, "1");
    let opened = list_contents(first).len() as u64;
    wait_until("the list is saved", || {
        count_parts(first, "learned", "image") >= opened
    });
    first.cli(["sandbox", "stop", "a"]).json();

    second.cli(["restore", "a"]).json();
    let has = |path| list_contents(second).contains(&fs::read(rootfs().join(path)).unwrap());
    wait_until("a file comes unasked", || has("usr/bin/tac"));
    assert!(!has("usr/bin/sort"));

    for key in ["2", "3"] {
        assert_eq!(append(second, key)["replayed"], false);
    }
    for key in ["1", "2", "3"] {
        assert_eq!(append(second, key)["replayed"], true);
    }
    assert_eq!(stdout_of(&append(second, "4")), "4\n3\n2\n1\n");
}
