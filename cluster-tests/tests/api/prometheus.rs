//! A real Prometheus scrapes three hosts and a store node, with the package's rules and dashboard.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tidepool_cluster_tests::network::{ip, run_in, spawn_in};
use tidepool_cluster_tests::{Fleet, program, run_command, wait_until};

use super::events::list_events;
use super::repository;
use super::webhooks::{Receiver, list_options};

const SERVER: &str = "127.0.0.1:9090";
const NODE: &str = "127.0.0.1:9480";
/// The network number of the clients' machine.
const CLIENT: u64 = 100;

/// A process on the clients' machine. It ends when this is dropped.
struct Server(Child);

impl Server {
    fn start(fleet: &Fleet, command: &mut Command) -> Self {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self(spawn_in(&fleet.open_client_network(), command).unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Prometheus {
    promtool: PathBuf,
    _server: Server,
}

fn name_metrics_address(host: usize) -> String {
    format!("{}:9440", ip(host as u64 + 1))
}

impl Prometheus {
    fn start(fleet: &Fleet, dir: &Path) -> Self {
        let programs = run_command::<&str>(repository().join("ops/lib/install-prometheus"), &[]);
        let promtool = Path::new(programs.trim()).join("promtool");
        let rules = repository().join("ops/packaging/monitoring/alerts.yml");
        let check = ["check", "rules", "--lint-fatal", rules.to_str().unwrap()];
        assert!(run_command(&promtool, &check).contains("SUCCESS"));
        let hosts = [0, 1, 2].map(name_metrics_address);
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [rules],
            "scrape_configs": [
                {"job_name": "tidepool", "static_configs": [{"targets": hosts}]},
                {"job_name": "tidepool-other", "static_configs": [{"targets": [NODE]}]},
            ],
        });
        std::fs::write(dir.join("config.yml"), config.to_string()).unwrap();
        let mut command = Command::new(promtool.with_file_name("prometheus"));
        command.current_dir(dir).env("no_proxy", "*");
        command.args(["--config.file=config.yml", "--storage.tsdb.path=data"]);
        command.args(["--web.listen-address", SERVER]);
        Self {
            _server: Server::start(fleet, &mut command),
            promtool,
        }
    }

    /// Returns the series of a query; none if the server does not answer.
    fn query(&self, fleet: &Fleet, query: &str) -> Vec<Value> {
        let mut command = Command::new(&self.promtool);
        command.args([
            "query",
            "instant",
            "-o",
            "json",
            &format!("http://{SERVER}"),
            query,
        ]);
        serde_json::from_str(&fleet.client(&mut command).stdout).unwrap_or_default()
    }

    /// Waits until a query has a result. Its last sample is a second old anyway.
    fn wait_for(&self, fleet: &Fleet, query: &str) {
        wait_until(query, || {
            let has_result = !self.query(fleet, query).is_empty();
            if !has_result {
                std::thread::sleep(std::time::Duration::from_secs(1));
            }
            has_result
        });
    }

    fn wait_for_alert(&self, fleet: &Fleet, name: &str, is_firing: bool) {
        let alerts = format!(r#"ALERTS{{alertname="{name}",job="tidepool""#);
        match is_firing {
            true => self.wait_for(fleet, &format!(r#"{alerts},alertstate="firing"}}"#)),
            false => self.wait_for(fleet, &format!("absent({alerts}}})")),
        }
    }

    fn check_dashboard(&self, fleet: &Fleet) {
        let file = std::fs::read(repository().join("ops/packaging/monitoring/dashboard.json"));
        let dashboard: Value = serde_json::from_slice(&file.unwrap()).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let query = target["expr"].as_str().unwrap().replace("$job", "tidepool");
                let query = query.replace("$__rate_interval", "1m");
                assert!(!self.query(fleet, &query).is_empty(), "{query}");
            }
        }
    }
}

#[test]
#[ignore = "installs Prometheus, and waits for its alerts"]
fn alerts_for_a_full_disk_and_a_lost_host_fire_and_clear_and_a_webhook_misses_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let webhook = list_options(&format!("http://{}:8000", ip(CLIENT)), scratch.path());
    let mut fleet = Fleet::with_disks(3, 2048, |i| {
        let metrics = ["--metrics-listen".into(), name_metrics_address(i).into()];
        [&webhook[..], &metrics].concat()
    });
    let receiver = Receiver::default();
    let listen = || TcpListener::bind((ip(CLIENT), 8000));
    receiver.serve(run_in(&fleet.open_client_network(), listen).unwrap());
    let mut node = Command::new(program("tidepool-store"));
    node.args(["run", "--metrics-listen", NODE, "--data"]);
    let _node = Server::start(&fleet, node.arg(scratch.path().join("node")));
    let prometheus = Prometheus::start(&fleet, scratch.path());
    fleet.host(0).create("web");
    prometheus.wait_for(&fleet, "sum(up) == 4 and sum(tidepool_node_ready) == 4");
    prometheus.wait_for(&fleet, r#"absent(ALERTS{severity="critical"})"#);

    let filler = fleet.host(2).state().join("filler");
    let disk = rustix::fs::statvfs(fleet.host(2).state()).unwrap();
    let bytes = (disk.f_bavail * disk.f_frsize - (80 << 20)).to_string();
    run_command("fallocate", &["-l", &bytes, filler.to_str().unwrap()]);
    prometheus.wait_for_alert(&fleet, "TidepoolDiskFull", true);
    std::fs::remove_file(filler).unwrap();
    prometheus.wait_for_alert(&fleet, "TidepoolDiskFull", false);

    // Three hosts have sent each event once. Host 0 was first, so it holds the cursor.
    let is_delivered = |fleet: &Fleet| {
        let newest = list_events(fleet.host(1), "--limit 1");
        receiver.list_accepted().last() == newest.last()
    };
    wait_until("the webhook has all events", || is_delivered(&fleet));
    let accepted = receiver.list_accepted();
    assert!(
        accepted
            .windows(2)
            .all(|pair| pair[0].seq + 1 == pair[1].seq)
    );

    fleet.kill_machine(0);
    prometheus.wait_for_alert(&fleet, "TidepoolHostLost", true);
    prometheus.wait_for(
        &fleet,
        r#"tidepool_failovers_total{outcome="finished"} == 1"#,
    );
    prometheus.check_dashboard(&fleet);
    wait_until("another host sends the events", || is_delivered(&fleet));
    let (after, accepted) = (accepted[0].seq, receiver.list_accepted());
    let logged = list_events(fleet.host(1), &format!("--after {after}"));
    assert!(logged.iter().all(|event| accepted.contains(event)));
    fleet.host_mut(0).start();
    prometheus.wait_for_alert(&fleet, "TidepoolHostLost", false);
    prometheus.wait_for(&fleet, r#"sum(tidepool_host_ready{job="tidepool"}) == 3"#);
}
