//! `tidepool logs`: the output of commands and of the servers that they leave behind.

use std::fs::File;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_NOT_FOUND};
use tidepool_cluster_tests::{SharedHost, TestHost, wait_until};
use tidepool_proto::api::logs::LogEntry;

/// Leaves a server behind that prints all that it gets.
pub(crate) const SERVER: &str = "mkfifo /root/in /root/out
    while read -r line </root/in; do echo \"served $line\"; echo >/root/out; done &";

/// Lets [`SERVER`] print a word.
pub(crate) fn serve(host: &TestHost, name: &str, word: &str) {
    host.exec(
        name,
        &format!("echo {word} >/root/in; cat /root/out >/dev/null"),
    );
}

/// Joins the whole lines of `logs --json`. Error output is in capitals.
fn join_entries(lines: &str) -> String {
    let whole = lines.split_inclusive('\n').filter(|l| l.ends_with('\n'));
    let texts = whole.map(|line| {
        let entry: LogEntry = serde_json::from_str(line).expect(line);
        let text = String::from_utf8(STANDARD.decode(entry.data).unwrap()).unwrap();
        if entry.is_stderr {
            text.to_uppercase()
        } else {
            text
        }
    });
    texts.collect()
}

/// Runs `tidepool logs ARGS`.
pub(crate) fn read_log(host: &TestHost, args: &str) -> String {
    let output = host.cli(format!("logs {args}").split(' '));
    assert_eq!(output.code, 0, "{output:?}");
    join_entries(&output.stdout)
}

/// A running `tidepool logs --follow`.
pub(crate) struct Follower {
    child: ChildGuard,
    output: tempfile::NamedTempFile,
}

impl Follower {
    pub(crate) fn start(host: &TestHost, args: &str) -> Self {
        let output = tempfile::NamedTempFile::new().unwrap();
        let mut command = host.command(format!("logs -f {args}").split(' '));
        let child = command.stdout(File::create(&output).unwrap()).spawn();
        let child = ChildGuard(child.unwrap());
        Self { child, output }
    }

    fn read(&self) -> String {
        join_entries(&std::fs::read_to_string(&self.output).unwrap())
    }

    /// Waits for so much output, which must be this text.
    pub(crate) fn expect(&self, text: &str) {
        wait_until(text, || self.read().len() >= text.len());
        assert_eq!(self.read(), text);
    }

    fn expect_end(mut self, text: &str) {
        let child = &mut self.child.0;
        wait_until("it ends", || child.try_wait().unwrap().is_some());
        assert!(child.wait().unwrap().success());
        assert_eq!(self.read(), text);
    }
}

#[test]
fn output_of_commands_and_servers_is_shown_once_through_restores() {
    let host = SharedHost::borrow();
    let run = |line: &str| host.cli(line.split(' ')).json();
    host.create("a");
    host.exec("a", "echo old; echo first");
    let follower = Follower::start(&host, "a -n 1");
    follower.expect("first\n");
    host.cli(["exec", "a", "--key=web", "--", "sh", "-c", SERVER])
        .json();
    serve(&host, "a", "1");
    host.exec("a", "echo error >&2");
    follower.expect("first\nserved 1\nERROR\n");

    run("restore --force a");
    serve(&host, "a", "2");
    run("sandbox sleep a");
    assert_eq!(read_log(&host, "a --key web"), "served 1\nserved 2\n");
    assert_eq!(run("sandbox show a")["state"], "dead");
    serve(&host, "a", "3");
    run("fork a b");
    serve(&host, "b", "4");
    assert_eq!(read_log(&host, "b"), "served 4\n");
    run("sandbox stop a");
    let all = "first\nserved 1\nERROR\nserved 2\nserved 3\n";
    follower.expect_end(all);

    run("restore --files-only a");
    host.exec("a", "echo last");
    assert_eq!(read_log(&host, "a"), format!("old\n{all}last\n"));
    assert_eq!(read_log(&host, "a --tail 2"), "served 3\nlast\n");
    assert_eq!(read_log(&host, "a --since 2999-01-01T00:00:00Z"), "");
    assert_eq!(host.cli(["logs", "absent"]).code, EXIT_NOT_FOUND);
    assert_eq!(host.cli(["logs", "a", "--service=db"]).code, EXIT_INVALID);

    check_flood(&host);
}

/// A server that prints without measure loses its old lines, and not those of others.
fn check_flood(host: &TestHost) {
    let flood = "mkfifo /root/go; (read -r _ </root/go; seq 1000000; echo >/root/out) &";
    host.cli(["exec", "b", "--key=flood", "--", "sh", "-c", flood])
        .json();
    host.exec("b", "echo >/root/go; cat /root/out >/dev/null");
    let read = || read_log(host, "b --key flood");
    wait_until("init has read it all", || read().ends_with("\n1000000\n"));
    let kept = read().len();
    assert!((400 << 10..2 << 20).contains(&kept), "{kept}");
    assert_eq!(read_log(host, "b --key web"), "served 4\n");
}
