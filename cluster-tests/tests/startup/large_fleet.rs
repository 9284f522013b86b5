//! Lookups and pages of the list on a host whose store has sandboxes that it does not know.

use std::collections::BTreeSet;

use tidepool_cluster_tests::output::EXIT_NOT_FOUND;
use tidepool_cluster_tests::records::RecordedFleet;

#[test]
fn host_finds_and_pages_sandboxes_that_others_made_and_removed() {
    let mut fleet = RecordedFleet::start().unwrap();
    let names: BTreeSet<String> = (0..30).map(|n| format!("r{n}")).collect();
    fleet.add_records(names.clone()).unwrap();
    let show = |which: &str| fleet.host.cli(["sandbox", "show", which]);
    let id = |name: &str| RecordedFleet::choose_id(name).to_string();
    assert_eq!(show("r1").json()["id"], id("r1"));
    assert_eq!(show(&id("r2")).json()["name"], "r2");
    assert_eq!(show(&id("r3")[..7]).json()["name"], "r3");
    for absent in ["r30", &id("r4")[..3], &id("r30"), &id("r30")[..9]] {
        assert_eq!(show(absent).code, EXIT_NOT_FOUND, "{absent}");
    }

    // The host knows these. It must notice that they are gone, and that a name has a new owner.
    for name in ["r1", "r2", "r3"] {
        fleet.remove_record(name).unwrap();
    }
    assert_eq!(show(&id("r2")).code, EXIT_NOT_FOUND);
    assert_eq!(show("r3").code, EXIT_NOT_FOUND);
    let running = fleet.host.create("r1");
    assert_eq!(show("r1").json()["id"], running["id"]);

    let (mut listed, mut after) = (Vec::new(), Vec::<String>::new());
    loop {
        let options = ["sandbox", "list", "--limit", "7"].map(String::from);
        let page = fleet.host.cli(options.iter().chain(&after)).json();
        let page = page.as_array().unwrap();
        for sandbox in page {
            let name = sandbox["name"].as_str().unwrap();
            assert_eq!(sandbox["state"] == "running", name == "r1");
            listed.push(name.to_owned());
        }
        match page.get(6) {
            Some(last) => after = vec!["--after".into(), last["id"].as_str().unwrap().into()],
            None => break,
        }
    }
    listed.sort();
    let left = names
        .iter()
        .filter(|name| !["r2", "r3"].contains(&name.as_str()));
    assert!(listed.iter().eq(left), "{listed:?}");
    fleet.host.cli(["sandbox", "rm", "--forget", "r1"]).json();
    fleet.host.stop_for_good();
}
