//! A sandbox keeps the init of the release that has started it.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;

use super::{FOURTH, run_line, upgrade_daemon};
use crate::logs::{SERVER, read_log, serve};

#[test]
#[ignore = "builds another release: ops/test --long"]
fn sandbox_with_the_init_of_0_4_has_copies_logs_and_new_limits() {
    let mut host = TestHost::of_release(&Release::find(FOURTH));
    run_line(
        &host,
        "sandbox create a small -w /srv --disk 16M --memory 32M",
    );
    host.exec("a", &format!("echo first; {SERVER}"));
    run_line(&host, "sandbox rm a");
    upgrade_daemon(&mut host);
    run_line(&host, "restore a");
    assert_eq!(stdout_of(&host.exec("a", "echo $PPID")), "1\n");
    run_line(&host, "sandbox resize a --disk 48M --memory 64M");
    serve(&host, "a", "unseen");
    let grown = host.exec(
        "a",
        "fallocate -l 32M /big && echo grown >/big; cd /; rmdir /srv",
    );
    let copy = host.state().with_file_name("copy");
    run_line(&host, &format!("cp a:/big {}", copy.display()));
    assert_eq!(std::fs::read(copy).unwrap(), b"grown\n", "{grown}");
    assert_eq!(read_log(&host, "a"), "first\n1\n");
    let said = host.cli(["logs", "a"]).stderr;
    assert!(said.contains("an older release"), "{said}");
}
