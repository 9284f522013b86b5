//! A host with a store in another process.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{EXHAUST_MEMORY, StoreProcess, TestHost, issue_certificate};

/// Returns the options of a host that uses the store at `addr`, whose data is in `data`.
fn use_store(data: &Path, addr: &str) -> [OsString; 4] {
    let identity = data.with_extension("identity");
    issue_certificate(data, "host", &identity);
    [
        "--store".into(),
        addr.into(),
        "--store-identity".into(),
        identity.into(),
    ]
}

/// Makes a directory on a real disk.
fn make_dir() -> tempfile::TempDir {
    let dir = tempfile::Builder::new()
        .prefix("tp-store-")
        .tempdir_in("/var/tmp");
    dir.expect("a directory")
}

#[test]
fn turn_during_the_death_of_the_store_is_committed_after_its_restart() {
    let dir = make_dir();
    let data = dir.path().join("data");
    // Declared before the host and so dropped later: the host needs the store to clean up.
    let mut store = Some(StoreProcess::start(&data, "127.0.0.1:0"));
    let addr = store.as_ref().map(|s| s.addr.clone()).unwrap_or_default();
    let host = TestHost::with_options(use_store(&data, &addr));
    assert_eq!(
        host.cli(["status"]).json()["store"]["endpoint"],
        addr.as_str()
    );
    host.create("a");
    host.exec("a", "echo 1 > /root/one");

    // Without the store the command runs, but its turn is not committed.
    store.take().expect("it ran").kill();
    let args = [
        "exec",
        "a",
        "--key",
        "k",
        "--",
        "sh",
        "-c",
        "echo x >> /root/two",
    ];
    let failed = host.cli(args);
    assert_eq!(failed.code, EXIT_UNAVAILABLE, "{failed:?}");
    assert_eq!(host.cli(["sandbox", "list"]).json()[0]["state"], "running");

    // With the store back, the same key commits the turn; the command does not run twice.
    store.replace(StoreProcess::start(&data, &addr));
    let again = host.cli(args);
    assert_eq!(again.code, 0, "{again:?}\n{}", host.log());
    host.exec("a", "test $(cat /root/one /root/two | wc -l) = 2");
    host.cli(["restore", "--force", "a"]).json();
    host.exec("a", "test $(cat /root/one /root/two | wc -l) = 2");
}

#[test]
fn sandbox_that_another_host_took_over_is_not_restored_after_lack_of_memory() {
    let dir = make_dir();
    let data = dir.path().join("data");
    let store = StoreProcess::start(&data, "127.0.0.1:0");
    let old = TestHost::with_options(use_store(&data, &store.addr));
    let create = [
        "sandbox", "create", "a", "--image", "small", "--memory", "128M",
    ];
    let id = id_of(&old.cli(create).json());
    // The kernel is to kill init first, so that the whole sandbox dies.
    old.expose_init(&id);
    let new = old.start_second();
    new.cli(["restore", "a"]).json();

    old.cli(["exec", "a", "--", "sh", "-c", EXHAUST_MEMORY]);
    // Commands wait until the death is handled.
    assert_eq!(old.cli(["exec", "a", "--", "true"]).code, EXIT_UNAVAILABLE);
    let shown = old.cli(["sandbox", "show", "a"]).json();
    let death = &shown["last_death"];
    assert_eq!(death["reason"], "out_of_memory", "{shown}");
    assert_eq!(death["not_restored"], "another host has taken it over");
    new.exec("a", "true");
}

/// Returns the files below `dir` that contain `text`.
fn find_text(dir: &Path, text: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let search = |path: PathBuf| {
        if path.is_dir() {
            return find_text(&path, text);
        }
        let bytes = std::fs::read(&path).unwrap_or_default();
        let found = bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes());
        found.then_some(path).into_iter().collect()
    };
    paths.flat_map(search).collect()
}

#[test]
fn store_can_read_nothing_of_a_sandbox_but_its_name() {
    let dir = make_dir();
    let data = dir.path().join("data");
    let store = StoreProcess::start(&data, "127.0.0.1:0");
    let host = TestHost::with_options(use_store(&data, &store.addr));
    let create = ["sandbox", "create", "well-known", "--image", "small"];
    let secrets = ["--env", "TOKEN=mark3r-env", "--ignore", "/mark3r-rule"];
    host.cli([&create[..], &secrets].concat()).json();
    let script = "echo $TOKEN $MORE mark3r-output; echo mark3r-content > /root/mark3r-file; \
                  nohup sh -c 'sleep 1000' mark3r-argument >/dev/null 2>&1 & true";
    let exec = ["exec", "well-known", "--key", "mark3r-key"];
    let command = ["--env", "MORE=mark3r-more", "--", "sh", "-c", script];
    let done = host.cli([&exec[..], &command].concat()).json();
    let printed = stdout_of(&done);
    assert_eq!(printed, "mark3r-env mark3r-more mark3r-output\n");
    host.cli(["fork", "well-known", "known-too"]).json();

    assert_eq!(find_text(&data, "mark3r"), Vec::<PathBuf>::new());
    assert!(!find_text(&data, "well-known").is_empty());
    // The key still finds its turn.
    let again = host.cli([&exec[..], &command].concat()).json();
    assert_eq!(again["replayed"], true, "{again}");
}
