//! The commands of `tidepool-store`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use tidepool_store_client::ClientIdentity;

use crate::common::{Process, chunk, connect, session};

fn run_store(args: &[&str], data: &Path) -> Output {
    Command::new(env!("CARGO_BIN_EXE_tidepool-store"))
        .args(args)
        .arg("--data")
        .arg(data)
        .output()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_created_and_issues_client_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (data, out) = (dir.path().join("data"), dir.path().join("client"));
    for _ in 0..2 {
        let made = run_store(&["init"], &data);
        assert!(made.status.success(), "{made:?}");
    }
    let issue = ["issue-client", "--out", out.to_str().unwrap()];
    // A second run into the same directory succeeds too.
    for _ in 0..2 {
        assert!(run_store(&issue, &data).status.success());
    }
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&out.join("client.key")), 0o600);
    assert_eq!(mode(&data), 0o700);
    assert_eq!(mode(&data.join("pki/ca.key")), 0o600);
    let node = Process::start(&data, 64);
    let client = connect(node.addr, ClientIdentity::load(&out).unwrap()).await;
    client.put(session(1), vec![chunk(1, 1)]).await.unwrap();
    // A second node on the same directory fails and names the lock.
    let second = run_store(&["run", "--listen", "127.0.0.1:0"], &data);
    assert!(!second.status.success());
    assert!(
        String::from_utf8_lossy(&second.stderr).contains("lock"),
        "{second:?}"
    );
    drop(client);
    assert!(node.terminate());
}

#[test]
fn certificate_is_issued_only_from_the_directory_of_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let (data, out) = (dir.path().join("mistyped"), dir.path().join("client"));
    let refusal = || {
        let issued = run_store(&["issue-client", "--out", out.to_str().unwrap()], &data);
        assert!(!issued.status.success() && !out.exists());
        String::from_utf8_lossy(&issued.stderr).into_owned()
    };
    assert!(refusal().contains("not the data directory of a store node"));
    assert!(!data.exists());

    std::fs::create_dir_all(data.join("pki")).unwrap();
    assert!(refusal().contains("not the data directory of a store node"));
    assert_eq!(std::fs::read_dir(data.join("pki")).unwrap().count(), 0);
}

#[test]
fn node_that_lost_its_database_does_not_start_anew() {
    let dir = tempfile::tempdir().unwrap();
    assert!(run_store(&["init"], dir.path()).status.success());
    std::fs::remove_dir_all(dir.path().join("db")).unwrap();
    let again = run_store(&["init"], dir.path());
    let said = String::from_utf8_lossy(&again.stderr);
    assert!(
        !again.status.success() && said.contains("is lost"),
        "{again:?}"
    );
}

#[test]
fn version_is_printed_and_unknown_command_exits_with_2() {
    let version = Command::new(env!("CARGO_BIN_EXE_tidepool-store"))
        .arg("--version")
        .output()
        .unwrap();
    let text = String::from_utf8(version.stdout).unwrap();
    let (name, commit) = text.strip_suffix(")\n").unwrap().split_once(" (").unwrap();
    assert_eq!(name, concat!("tidepool-store ", env!("CARGO_PKG_VERSION")));
    let is_id = commit.len() == 8 && commit.bytes().all(|b| b.is_ascii_hexdigit());
    assert!(is_id || commit == "unknown commit", "{text}");
    let wrong = Command::new(env!("CARGO_BIN_EXE_tidepool-store"))
        .arg("fly")
        .output()
        .unwrap();
    assert_eq!(wrong.status.code(), Some(2));
}
