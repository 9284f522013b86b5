//! Rules delete whole sandboxes and images only from their last use, by agreed time, after a pause.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{Fleet, TestHost, issue_certificate, run_command, wait_until};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};

use crate::groups::create_group;
use crate::upgrade::operator::find_store_addr;

const SNAPSHOT: &str = "e2b0123456789abcdef0123-snapshot";
const TEMPLATE: &str = "e2b-template-tpl0123456789abcdef0123";

fn run(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

fn list_names(host: &TestHost, kind: &str) -> Vec<String> {
    let all = run(host, &format!("{kind} list"));
    let all = all.as_array().unwrap().iter();
    let mut names = Vec::from_iter(all.map(|one| one["name"].as_str().unwrap().to_owned()));
    names.sort();
    names
}

/// Makes the sandbox `parent`, and a resting fork of each kind.
fn make_resting_sandboxes(host: &TestHost) -> [&'static str; 4] {
    host.create("parent");
    for name in ["stopped", "sleeping"] {
        run(host, &format!("fork parent {name}"));
        host.exec(name, &format!("touch /root/{name}"));
    }
    run(host, "sandbox stop stopped");
    run(host, "sandbox sleep sleeping");
    for name in [SNAPSHOT, TEMPLATE] {
        let fork = json!({"name": name, "stopped": true, "annotation": "text"});
        let fork = serde_json::from_value(fork).unwrap();
        let call = tidepool_cluster_tests::api::calls::fork_sandbox("parent", &fork);
        host.api().ask(call).unwrap();
    }
    ["stopped", "sleeping", SNAPSHOT, TEMPLATE]
}

/// A direct client of a host's own store.
pub(crate) struct StoreReader(tokio::runtime::Runtime, Client);

impl StoreReader {
    pub(crate) fn connect(host: &TestHost) -> Self {
        let identity = host.state().with_file_name("operator");
        issue_certificate(&host.state().join("store"), "operator", &identity);
        let identity = ClientIdentity::load(&identity).unwrap();
        let config = ClientConfig::new(vec![find_store_addr(&host.log())], identity);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let client = runtime.block_on(Client::connect(config)).unwrap();
        Self(runtime, client)
    }

    pub(crate) fn read_now_ms(&self) -> u64 {
        let report = self.0.block_on(self.1.read_upkeep()).unwrap();
        report.agreed_ms.unwrap_or(0)
    }

    /// Returns the time from which the expiry of a sandbox counts.
    pub(crate) fn read_rest_ms(&self, id: &str) -> Option<u64> {
        let rest = self.0.block_on(self.1.read_rest(id.parse().unwrap()));
        rest.unwrap()?.since_ms
    }

    pub(crate) fn read_image_mark(&self, name: &str) -> Option<u64> {
        let facts = self.0.block_on(self.1.read_expiry_facts()).unwrap();
        facts.image_marks.get(name).copied()
    }
}

#[test]
fn each_kind_of_reference_is_a_use_for_each_kind_of_expiry() {
    let host = TestHost::new();
    let names = make_resting_sandboxes(&host);
    let ids = names.map(|name| id_of(&run(&host, &format!("sandbox show {name}"))));
    let times = ["stopped", "sleeping", "snapshots", "templates", "images"];
    let rule = |time: &str| {
        let options = times.map(|kind| format!("--expire-{kind} {time}"));
        format!("retention set --auto {}", options.join(" "))
    };
    run(&host, &rule("1h"));
    let store = StoreReader::connect(&host);
    let references = [
        "fork NAME single",
        "fork NAME many --count 1",
        "checkpoint merge NAME --into parent",
        "checkpoint diff NAME @1 @1",
        "retention label NAME tier=low",
        "retention keep NAME @1 --release",
    ];
    for reference in references {
        wait_until("all noted uses are over", || {
            let now_ms = store.read_now_ms();
            (ids.iter()).all(|id| store.read_rest_ms(id).is_some_and(|ms| ms < now_ms))
        });
        for (name, id) in names.iter().zip(&ids) {
            let before_ms = store.read_now_ms();
            run(&host, &reference.replace("NAME", name));
            assert!(
                store.read_rest_ms(id) >= Some(before_ms),
                "{reference}: {name}"
            );
            let forks = list_names(&host, "sandbox").into_iter();
            for fork in forks.filter(|other| other == "single" || other.starts_with("many")) {
                run(&host, &format!("sandbox rm --forget {fork}"));
            }
        }
    }

    for name in ["main", "service", "mounted", "base", "passing"] {
        run(&host, &format!("image tag small {name}"));
    }
    let context = tempfile::tempdir().unwrap();
    std::fs::write(context.path().join("Dockerfile"), "FROM base\nENV A=1").unwrap();
    let build = format!("image build built {}", context.path().display());
    for (image, line) in [("base", &*build), ("passing", "run --rm passing true")] {
        wait_until("it is unused", || store.read_image_mark(image).is_some());
        let before_ms = store.read_now_ms();
        assert_eq!(host.cli(line.split(' ')).code, 0, "{line}");
        let mark = store.read_image_mark(image);
        assert!(mark.is_none_or(|ms| ms >= before_ms), "{line}");
    }
    let services = json!([{"name": "a", "image": "main"}, {"name": "b", "image": "service"}]);
    create_group(&host, "group", json!({"services": services}));
    run(
        &host,
        "sandbox create source small --mount-image mounted:/mnt",
    );
    // Only a fork of each of them remains.
    for name in ["group", "source"] {
        run(&host, &format!("fork {name} {name}-fork"));
        run(&host, &format!("sandbox rm --forget {name}"));
    }

    run(&host, &rule("2s"));
    let living = ["group-fork", "parent", "source-fork"];
    wait_until("the resting sandboxes go", || {
        list_names(&host, "sandbox") == living
    });
    wait_until("the unused images go", || {
        list_names(&host, "image").len() <= 4
    });
    assert_eq!(
        list_names(&host, "image"),
        ["main", "mounted", "service", "small"]
    );
    run(&host, "sandbox rm --forget group-fork source-fork");
    wait_until("their images go", || {
        list_names(&host, "image") == ["small"]
    });
}

#[test]
fn images_of_a_running_build_outlast_a_long_step() {
    let host = TestHost::with_options(["--retention", "expire-images=6s"].map(Into::into));
    let context = tempfile::tempdir().unwrap();
    let wait = "RUN : >/go; until [ -s /go ]; do sleep 0.1; done";
    let steps = format!("FROM small\nRUN echo first >/a\n{wait}\nRUN test -s /a");
    std::fs::write(context.path().join("Dockerfile"), steps).unwrap();
    let mut build = host.command(["image", "build", "built"]);
    let build = build.arg(context.path()).stdout(Stdio::null()).spawn();
    let find_signal = || {
        let dirs = std::fs::read_dir(host.state().join("sandboxes")).ok()?;
        let mut signals = dirs.flatten().map(|dir| dir.path().join("disk/upper-1/go"));
        signals.find(|signal| signal.exists())
    };
    wait_until("the step waits", || find_signal().is_some());
    // This image is younger than all that the build has used.
    run(&host, "image tag small unused");
    let read_events = || run(&host, "events --kind image.expired").to_string();
    wait_until("a later image goes", || {
        read_events().contains("image unused")
    });
    assert_eq!(list_names(&host, "image"), ["small"]);
    run(&host, "gc run --grace 0s");
    std::fs::write(find_signal().unwrap(), "go").unwrap();
    assert!(build.unwrap().wait().unwrap().success());
}

fn read_pause(host: &TestHost) -> Value {
    run(host, "status")["store"]["upkeep"]["expiry_pause"].clone()
}

#[test]
fn changed_rule_and_restart_pause_a_deletion_and_say_so() {
    let mut host = TestHost::new();
    host.create("work");
    run(&host, "sandbox stop work");
    let store = StoreReader::connect(&host);
    let id = id_of(&run(&host, "sandbox show work"));
    let rule = "retention set --expire-stopped 20s --auto";
    wait_until("the rule would be due", || {
        run(&host, &format!("{rule} --dry-run"))["expiring"][0]["due"] == 1
    });
    assert!(store.read_rest_ms(&id).is_some());
    let set = host.cli(rule.split(' '));
    let told = &set.json()["expiring"][0];
    assert_eq!(
        (&told["due"], &told["names"]),
        (&json!(1), &json!(["work"]))
    );
    assert!(told["first_in_s"].as_u64() > Some(0), "{told}");
    assert!(set.stderr.contains("the deletion begins in"), "{set:?}");
    assert_eq!(read_pause(&host)["cause"], "rule_change");

    run(&host, "retention set --expire-stopped 30d --auto");
    host.stop();
    host.start();
    wait_until("the restart counts", || {
        read_pause(&host)["cause"] == "outage"
    });
    assert_eq!(list_names(&host, "sandbox"), ["work"]);
    // A person's own request does not wait.
    run(&host, "sandbox rm --forget work");
    assert_eq!(list_names(&host, "sandbox"), [""; 0]);
}

/// Restarts a daemon with a wall clock that is ahead by the days in the returned file.
fn install_wrong_clock(host: &mut TestHost) -> PathBuf {
    let paths = ["clock.c", "clock.so", "days"].map(|name| host.state().with_file_name(name));
    let [source, library, days] = paths.each_ref().map(|path| path.to_str().unwrap());
    std::fs::write(source, include_str!("wrong_clock.c")).unwrap();
    run_command("cc", &["-O", "-shared", "-fPIC", "-o", library, source]);
    host.stop();
    for (name, value) in [("LD_PRELOAD", library), ("CLOCK_SHIFT", days)] {
        host.env.push((name.into(), value.into()));
    }
    host.start();
    days.into()
}

/// Checks that sleepers stay while a clock is 40 days ahead, and that a due sandbox still goes.
fn check_wrong_clock(host: &TestHost, days: &Path, wrong_node: &str) {
    let sleepers = Vec::from_iter((0..6).map(|n| format!("sleeper-{n}")));
    for name in &sleepers {
        host.create(name);
        run(host, &format!("sandbox sleep {name}"));
    }
    host.create("stopped");
    let shown = || run(host, "retention show")["expiring"].clone();
    run(
        host,
        "retention set --expire-sleeping 7d --expire-stopped 4s --auto",
    );
    wait_until("all sleeps are noted", || shown()[0]["count"] == 6);

    std::fs::write(days, "40").unwrap();
    let expected = format!("the clock of {wrong_node} is 40 days ahead");
    wait_until("a condition names the clock", || {
        run(host, "status")["conditions"]
            .to_string()
            .contains(&expected)
    });
    run(host, "sandbox stop stopped");
    wait_until("the stopped sandbox goes", || {
        !list_names(host, "sandbox").contains(&"stopped".into())
    });
    assert_eq!(list_names(host, "sandbox"), sleepers);
    assert_eq!(shown()[0]["due"], 0);
    std::fs::remove_file(days).unwrap();
    host.wait_for_end_of_condition("clock_wrong");
}

#[test]
fn jump_of_a_lone_clock_adds_no_age() {
    let mut host = TestHost::new();
    let days = install_wrong_clock(&mut host);
    check_wrong_clock(&host, &days, "store node 1");
}

#[test]
fn one_wrong_clock_of_three_deletes_nothing() {
    let mut fleet = Fleet::new(3);
    let days = install_wrong_clock(fleet.host_mut(2));
    fleet.wait_for_replicas(3);
    check_wrong_clock(fleet.host(0), &days, "store node 3");
}
