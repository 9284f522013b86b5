//! A cluster loses machines for good: one is replaced, and then a survivor founds it anew.

use std::ffi::OsString;

use serde_json::Value;
use tidepool_cluster_tests::output::{EXIT_CONFLICT, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, program, run_command, wait_until};

use super::{IS_TICKING, TICKER, host_of};

fn short_certificates() -> Vec<OsString> {
    vec!["--certificate-lifetime".into(), "10s".into()]
}

fn read_warnings(host: &TestHost) -> String {
    let status: Value = serde_json::from_str(&host.cli(["status"]).stdout).unwrap_or_default();
    status["conditions"].to_string()
}

fn refound(host: &TestHost, more: &[&str]) -> Value {
    let data = host.state().join("store").display().to_string();
    let arguments = [&["refound", "--json", "--data", &data], more].concat();
    serde_json::from_str(&run_command(program("tidepool-store"), &arguments)).unwrap()
}

#[test]
#[ignore = "waits for certificates to expire"]
fn lost_machine_is_replaced_at_its_address_while_certificates_renew() {
    let mut fleet = Fleet::with_options(3, |_| short_certificates());
    fleet.host(0).create("a");
    fleet.host(0).exec("a", "echo 1 > /root/f");
    let preview = fleet.host(0).cli(["node", "drain", "3", "--dry-run"]);
    assert!(preview.stderr.contains("fall from 3 to 2"), "{preview:?}");
    assert_eq!(
        fleet.host(0).cli(["node", "list"]).json()[2]["state"],
        "active"
    );
    assert_eq!(
        fleet.host(0).cli(["host", "replace", "host-0"]).code,
        EXIT_CONFLICT
    );

    fleet.kill_machine(2);
    wait_until("the status warns", || {
        let warnings = read_warnings(fleet.host(0));
        warnings.contains("host-2 is lost") && warnings.contains("store node 3")
    });
    let replaced = fleet.host(1).cli(["host", "replace", "host-2"]).json();
    assert_eq!(replaced["removed_node"], 3, "{replaced}");
    assert!(read_warnings(fleet.host(1)).contains("two active nodes"));
    // After two renewals, the first certificates have expired.
    for i in [0, 1] {
        let renewals = || fleet.host(i).log().matches("renewed this host's").count();
        wait_until("two renewals", || renewals() >= 2);
    }
    fleet.replace_machine(
        2,
        replaced["token"].as_str().unwrap(),
        &short_certificates(),
    );
    fleet.wait_for_replicas(3);
    fleet.host(1).cli(["sandbox", "move", "a", "host-2"]).json();
    assert_eq!(stdout_of(&fleet.host(0).exec("a", "cat /root/f")), "1\n");
    // The second removal must not take the node of the successor.
    let hosts = fleet.host(0).cli(["host", "list"]).json();
    let mut hosts = hosts.as_array().unwrap().iter();
    let old = hosts.find(|host| host["state"] == "removed").unwrap();
    let again = fleet
        .host(0)
        .cli(["host", "remove", old["id"].as_str().unwrap()]);
    assert_eq!(again.json(), serde_json::json!({"state": "removed"}));
}

#[test]
fn survivor_founds_the_cluster_anew_and_its_sandboxes_go_on_with_their_memory() {
    let mut fleet = Fleet::new(3);
    // The survivor is a host that has joined, and that keeps its old token.
    fleet.host(1).create("a");
    fleet
        .host(1)
        .exec("a", &format!("echo 1 > /root/f; {TICKER}"));
    assert_eq!(host_of(fleet.host(1), "a"), 1);
    fleet.host(1).exec("a", "true");
    fleet.host(1).cli(["team", "create", "red"]).json();
    let made = fleet.host(1).cli(["token", "create", "ci", "--team=red"]);
    let token = made.json()["token"].as_str().unwrap().to_owned();
    let backups = tempfile::tempdir_in("/var/tmp").unwrap();
    let back_up = |host: &TestHost| {
        let location = backups.path().to_str().unwrap();
        let created = host.cli(["backup", "create", "--location", location]);
        created.json()["backup"]["cluster"].clone()
    };
    let old_cluster = back_up(fleet.host(0));
    assert_eq!(back_up(fleet.host(1)), old_cluster);
    fleet.kill_machine(0);
    fleet.kill_machine(2);
    wait_until("the status warns", || {
        read_warnings(fleet.host(1)).contains("lost its majority")
    });
    fleet.host_mut(1).kill();

    let plan = refound(fleet.host(1), &[]);
    assert_eq!(
        plan["removed_hosts"],
        serde_json::json!(["host-0", "host-2"])
    );
    assert!(
        plan["done"] == false && plan["whole_sandboxes"] == 1,
        "{plan}"
    );
    let done = refound(
        fleet.host(1),
        &["--confirm", plan["code"].as_str().unwrap()],
    );
    assert_eq!(done["done"], true);
    fleet.host_mut(1).start();
    let check = format!("cat /root/f; {IS_TICKING}");
    assert_eq!(stdout_of(&fleet.host(1).exec("a", &check)), "1\nalive\n");
    let refused = fleet.host(1).cli_with_token(&token, &["team", "show"]);
    assert!(refused.stdout.contains("a new token"), "{refused:?}");
    assert_eq!(
        fleet.host(1).cli(["token", "list"]).json(),
        serde_json::json!([])
    );
    fleet.host(1).cli(["team", "show", "red"]).json();
    // So it prunes none of the earlier backups.
    assert_ne!(back_up(fleet.host(1)), old_cluster);

    let invited = fleet.host(1).cli(["host", "invite", "--uses", "2"]).json();
    for i in [0, 2] {
        fleet.replace_machine(i, invited["token"].as_str().unwrap(), &[]);
    }
    fleet.wait_for_replicas(3);
    fleet.host(1).cli(["sandbox", "move", "a", "host-0"]).json();
    assert_eq!(stdout_of(&fleet.host(2).exec("a", &check)), "1\nalive\n");
}
