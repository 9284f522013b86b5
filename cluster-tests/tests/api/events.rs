//! The event log through the API and the command line: actors, filters, pages and the stream.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, id_of};
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};
use tidepool_proto::api::events::{EventPage, LoggedEvent};

use super::operators::{run, run_as};
use super::{issue, with_listening_host};

/// Far more than any event takes; only to end a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);

/// A run of `tidepool events --follow`. It ends when this is dropped.
pub(crate) struct Follower(Child, Receiver<String>);

impl Follower {
    pub(crate) fn start(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .all(|line| sender.send(line).is_ok())
        });
        Self(child, receiver)
    }

    /// Reads the events up to the next one of a kind.
    pub(crate) fn read_until(&mut self, kind: &str) -> Vec<LoggedEvent> {
        let mut events = Vec::<LoggedEvent>::new();
        while events.last().is_none_or(|event| event.kind != kind) {
            let line = self.1.recv_timeout(HANG_TIMEOUT);
            let line = line.unwrap_or_else(|e| panic!("no {kind}: {e}, after {events:#?}"));
            events.push(serde_json::from_str(&line).unwrap());
        }
        events
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn parse_page(output: CommandOutput) -> EventPage {
    serde_json::from_value(output.json()).unwrap()
}

pub(crate) fn list_events(host: &TestHost, options: &str) -> Vec<LoggedEvent> {
    parse_page(run(host, &format!("events {options}"))).events
}

pub(crate) fn list_kinds(events: &[LoggedEvent]) -> Vec<&str> {
    events.iter().map(|event| event.kind.as_str()).collect()
}

#[test]
fn log_tells_who_did_what_and_keeps_the_requests_of_operators_from_users() {
    with_listening_host(|host, scratch| {
        let user = issue(host, "user", scratch);
        let mut follower = Follower::start(host.command(["events", "--follow", "--after", "0"]));
        let id = id_of(&run_as(host, &user, "sandbox create web --image small").json());
        // The first of these checkpoints is the only one that the rule removes.
        host.exec("web", "echo 1 > /root/f");
        host.exec("web", "echo 2 > /root/f");
        for line in [
            "fork web twin",
            "rollback web --to @1",
            "sandbox pause twin",
            "retention set --keep-last 1 --auto",
        ] {
            run(host, line).json();
        }
        run(host, "fork web twin").assert_refused(EXIT_CONFLICT, "has the name twin");
        follower.read_until("retention.applied");
        run_as(host, &user, "sandbox rm web --forget").json();

        let of_web = list_events(host, "--sandbox web");
        let kinds = ["created", "forked", "rolled_back", "removed"];
        assert_eq!(list_kinds(&of_web), kinds.map(|k| format!("sandbox.{k}")));
        assert!(of_web[0].actor.starts_with("user:client#"), "{of_web:?}");
        assert_eq!(of_web[1].actor, "root@first");
        assert_eq!(of_web[1].sandbox.as_deref(), Some("twin"));
        assert_eq!(of_web[1].details["parent_id"], id);
        assert_eq!(list_events(host, &format!("--sandbox {id}")), of_web);
        assert_eq!(follower.read_until("sandbox.removed").last(), of_web.last());

        let of_root = list_events(host, "--kind retention");
        assert_eq!(
            list_kinds(&of_root),
            ["retention.rule_changed", "retention.applied"]
        );
        let of_user = parse_page(run_as(host, &user, "events --kind retention"));
        assert_eq!(of_user.events, of_root[1..]);

        let all = list_events(host, "--limit 1000");
        assert!(all.iter().map(|event| event.seq).eq(1..=all.len() as u64));
        let newest = parse_page(run(host, "events --limit 3"));
        let older = list_events(host, &format!("--before {}", newest.next_before.unwrap()));
        assert_eq!([older, newest.events].concat(), all);
        assert_eq!(list_events(host, "--after 2 --limit 2"), all[2..4]);
        for wrong in ["--after 999", "--kind a/b", "--sandbox <b>", "--limit 0"] {
            let refused = run(host, &format!("events {wrong}"));
            assert_eq!(refused.code, EXIT_INVALID, "{refused:?}");
        }

        run(host, "sandbox rm twin").json();
        run(
            host,
            "retention set --keep-last 1 --auto --expire-stopped 1s",
        )
        .json();
        wait_until("the stopped sandbox expires", || {
            list_kinds(&list_events(host, "--sandbox twin")).contains(&"sandbox.expired")
        });
    });
}
