//! Issued certificates at a host: their warnings, their renewal and their revocation.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tidepool_cluster_tests::output::{EXIT_FAILED, EXIT_UNAVAILABLE};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, program, run_command, wait_until};

use super::operators::{run, run_as};
use super::{ADDR, issue, with_listening_host};
use crate::upgrade::LAST;

/// Issues a certificate that soon expires. A user's warns in its last third, which must outlast
/// the age of the leader's survey.
fn issue_short(host: &TestHost, role: &str, scratch: &Path) -> PathBuf {
    let lifetime = if role == "user" { "21s" } else { "10s" };
    let (data, out) = (
        host.state().join("store"),
        scratch.join(format!("short-{role}")),
    );
    let line = format!(
        "issue-client --role {role} --name short-{role} --lifetime {lifetime} --data {} --out {}",
        data.display(),
        out.display()
    );
    run_command(program("tidepool-store"), &Vec::from_iter(line.split(' ')));
    out
}

fn read_warnings(host: &TestHost) -> String {
    run(host, "status").json()["warnings"].to_string()
}

/// Returns whether a request has failed because the host calls its certificate expired.
fn is_refused_as_expired(asked: &CommandOutput) -> bool {
    asked.code == EXIT_FAILED && asked.stderr.contains("it has expired")
}

#[test]
fn hosts_certificate_renews_itself_and_a_users_warns_before_it_expires() {
    with_listening_host(|first, scratch| {
        let mut second = TestHost::prepare();
        std::fs::create_dir(second.state()).unwrap();
        let [from, to] = [first, &second].map(|host| host.state().join("domain.key"));
        std::fs::copy(from, to).unwrap();
        second.add_option("--store", ADDR);
        second.add_option("--store-identity", issue_short(first, "host", scratch));
        let expired = issue_short(first, "host", &scratch.join("old"));
        second.start();
        let user = issue_short(first, "user", scratch);
        wait_until("the status warns", || {
            read_warnings(first).contains("short-user")
        });
        first.wait_for_condition("certificate_expiring");
        wait_until("the user's certificate has expired", || {
            let asked = run_as(first, &user, "image list");
            assert!(
                asked.stderr.contains("warning: the certificate in"),
                "{asked:?}"
            );
            is_refused_as_expired(&asked)
        });
        // The first certificate of the host was older. A start needs the saved successor.
        second.stop();
        second.start();
        assert_eq!(run(&second, "image list").json()[0]["name"], "small");

        // New files replace a certificate without a restart, unless they have expired.
        let files = scratch.join("short-host");
        let [from, to] = [&expired, &files].map(|dir| dir.to_str().unwrap());
        wait_until("the host refuses expired files", || {
            // A renewal that was under way may write over them once.
            run_command("sh", &["-c", "diff -rq $0 $1 || cp $0/* $1", from, to]);
            read_warnings(&second).contains("the host keeps its present one")
        });
        assert_eq!(run(&second, "image list").json()[0]["name"], "small");
        let renewals = || second.log().matches("took a new certificate").count();
        tidepool_cluster_tests::issue_certificate(&first.state().join("store"), "host", &files);
        wait_until("the host takes the new files", || renewals() > 0);
        assert_eq!(run(&second, "image list").json()[0]["name"], "small");
    });
}

#[test]
fn connection_outlives_its_first_certificate_also_from_the_last_release() {
    with_listening_host(|first, scratch| {
        let hosts = [("new", None), ("old", Some(Release::find(LAST)))].map(|(name, release)| {
            let mut host = TestHost::prepare();
            host.daemon_release = release;
            host.add_option("--store", ADDR);
            host.add_option("--host-name", name);
            host.add_option("--domain-key", first.state().join("domain.key"));
            let identity = issue_short(first, "host", &scratch.join(name));
            host.add_option("--store-identity", identity);
            host.start();
            host
        });
        let later = issue_short(first, "user", scratch);
        wait_until("the first certificates have expired", || {
            is_refused_as_expired(&run_as(first, &later, "image list"))
        });
        for host in &hosts {
            assert_eq!(run(host, "image list").json()[0]["name"], "small");
            let log = host.log();
            assert!(!log.contains("expired"), "{log}");
        }
    });
}

#[test]
fn host_with_read_only_files_keeps_its_renewed_certificate_in_its_state() {
    with_listening_host(|first, scratch| {
        let mut second = TestHost::prepare();
        let files = second.state().with_file_name("secret");
        let issued = issue_short(first, "host", scratch);
        let mount = [
            "--mkdir",
            "-rB",
            issued.to_str().unwrap(),
            files.to_str().unwrap(),
        ];
        run_command("mount", &mount);
        second.add_option("--store", ADDR);
        second.add_option("--store-identity", &files);
        second.add_option("--domain-key", first.state().join("domain.key"));
        second.start();
        let later = issue_short(first, "user", scratch);
        wait_until("both have expired", || {
            is_refused_as_expired(&run_as(first, &later, "image list"))
        });
        second.stop();
        run_command("umount", &[&files]);
        std::fs::rename(issued, files).unwrap();
        second.start();
        assert_eq!(run(&second, "image list").json()[0]["name"], "small");
    });
}

#[test]
fn revoked_user_loses_its_running_command_and_is_refused() {
    with_listening_host(|host, scratch| {
        let user = issue(host, "user", scratch);
        host.create("web");
        let script = "touch /started; while sleep 0.1; do echo tick; done";
        let mut command = host.command(["exec", "web", "--", "sh", "-c", script]);
        command
            .env("TIDEPOOL_HOSTS", ADDR)
            .env("TIDEPOOL_IDENTITY", &user);
        let running = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        wait_until("the command runs", || {
            run(host, "ls web:/started").code == 0
        });
        let revoked = run(
            host,
            &format!("certificate revoke --file {}", user.display()),
        )
        .json();
        assert_eq!(revoked["state"], "revoked");
        let cut_off = CommandOutput::wait_for(running);
        cut_off.assert_refused(EXIT_UNAVAILABLE, "connection to the host daemon was lost");
        let refused = run_as(host, &user, "image list");
        assert!(refused.stderr.contains("it was revoked"), "{refused:?}");
        assert_eq!(run(host, "certificate list").json()[0], revoked);
    });
}
