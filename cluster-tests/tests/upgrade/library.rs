//! Sandboxes of 0.4.0 get a preloaded library that lets programs without a C library run.

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::release::Release;

use super::{FOURTH, upgrade_daemon};
use crate::programs::preloaded_library::{WITHOUT_LIBC, compile_program};

#[test]
#[ignore = "builds another release: ops/test --long"]
fn sandbox_of_0_4_runs_programs_without_libc_and_keeps_its_processes() {
    let mut host = TestHost::of_release(&Release::find(FOURTH));
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("bare");
    compile_program(&program, WITHOUT_LIBC);
    let devices = ["running", "stopped"].map(|name| {
        host.create(name);
        let target = format!("{name}:/bin/bare");
        host.cli(["cp", program.to_str().unwrap(), &target]).json();
        assert_eq!(exit_code_of(&host.try_exec(name, "bare")), Some(127));
        start_counter(&host, name);
        (name, stdout_of(&host.exec(name, "stat -c %d /")))
    });
    host.cli(["sandbox", "rm", "stopped"]).json();
    upgrade_daemon(&mut host);
    host.cli(["restore", "stopped"]).json();
    for (name, device) in devices {
        // The counter maps the old library, and this process the new one.
        host.exec(name, "sleep 1000 >/dev/null 2>&1 &");
        host.kill_and_restore(name);
        let ran = host.exec(name, "exec 2>&1; bare && pgrep -c sleep && stat -c %d /");
        assert_eq!(stdout_of(&ran), format!("1\n{device}"), "{name}");
        assert_eq!(ask_counter(&host, name), Some(2), "{name}");
    }
}
