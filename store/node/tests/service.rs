//! `tidepool-store` as systemd runs it, and the files that the package needs from it.

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

const PROGRAM: &str = env!("CARGO_BIN_EXE_tidepool-store");
const PACKAGED_FILE: &str = include_str!("../../../ops/packaging/store.toml");

#[test]
fn node_runs_from_the_packaged_file_and_reports_ready_without_colour() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data, socket] = ["store.toml", "data", "notify"].map(|name| dir.path().join(name));
    let text = PACKAGED_FILE.replace("/var/lib/tidepool-store", data.to_str().unwrap());
    let text = text.replace("#listen =", "listen =");
    std::fs::write(&file, text.replace("#reserve-mib =", "reserve-mib =")).unwrap();
    let manager = UnixDatagram::bind(&socket).unwrap();
    let limit = Duration::from_secs(180);
    manager.set_read_timeout(Some(limit)).unwrap();

    let mut run = Command::new(PROGRAM);
    run.args(["run", "--listen", "localhost:0", "--config"]);
    run.arg(file).env_clear().env("NOTIFY_SOCKET", socket);
    run.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut node = run.spawn().unwrap();
    let mut line = String::new();
    let mut stdout = BufReader::new(node.stdout.take().unwrap());
    stdout.read_line(&mut line).unwrap();
    let mut message = [0; 7];
    let received = manager.recv(&mut message);
    let port = line.trim().rsplit(':').next().unwrap();
    let mut token = Command::new(PROGRAM);
    token.args(["token", "--store", &format!("localhost:{port}"), "--data"]);
    let token = token.arg(data).output().unwrap();
    node.kill().unwrap();
    let log = String::from_utf8(node.wait_with_output().unwrap().stderr).unwrap();

    assert!(received.is_ok() && &message == b"READY=1", "{log}");
    assert_ne!(port, "7480", "the flag overrides the file");
    assert!(token.stdout.starts_with(b"tpj1."), "{token:?}");
    assert!(log.contains("store node is ready"), "{log}");
    assert!(!log.contains('\x1b'), "{log}");
}

#[test]
fn manuals_name_the_options_of_subcommands() {
    let dir = tempfile::tempdir().unwrap();
    let mut write = Command::new(PROGRAM);
    let status = write.arg("--write-manuals").arg(dir.path()).status();
    assert!(status.unwrap().success());
    for file in [
        "man/man1/tidepool-store-run.1",
        "bash-completion/completions/tidepool-store",
        "zsh/vendor-completions/_tidepool-store",
        "fish/vendor_completions.d/tidepool-store.fish",
    ] {
        let text = std::fs::read_to_string(dir.path().join(file)).unwrap();
        assert!(text.contains("advertise"), "{file}");
    }
}
