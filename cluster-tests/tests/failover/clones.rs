//! Copies of a host's state directory, as a machine image makes them, become hosts of their own.

use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_CONFLICT, id_of};
use tidepool_cluster_tests::{Fleet, wait_until};

use super::host_of;
use crate::agents::send_request;

fn read_host_id(fleet: &Fleet, host: usize) -> String {
    std::fs::read_to_string(fleet.host(host).state().join("host.id")).unwrap()
}

#[test]
fn host_with_the_id_of_a_living_one_takes_a_new_id_and_adopts_nothing() {
    let mut fleet = Fleet::new(1);
    let id = id_of(&fleet.host(0).create("a"));
    start_counter(fleet.host(0), "a");
    fleet.add_host_without_store();
    fleet.host_mut(1).shut_down();
    let original = read_host_id(&fleet, 0);
    std::fs::write(fleet.host(1).state().join("host.id"), &original).unwrap();
    fleet.host_mut(1).start();

    assert_ne!(read_host_id(&fleet, 1), original);
    assert_eq!(read_host_id(&fleet, 0), original);
    assert!(fleet.host(1).processes(&id).is_empty());
    assert!(!fleet.host(0).log().contains("lost its lease"));
    assert_eq!(host_of(fleet.host(1), "a"), 0);
    assert_eq!(ask_counter(fleet.host(1), "a"), Some(2));
}

#[test]
fn host_without_sandboxes_is_ready_gives_its_own_away_and_counts_waiting_work() {
    let mut fleet = Fleet::new(1);
    fleet.host(0).create("a");
    start_counter(fleet.host(0), "a");
    fleet.add_host_without_store();
    fleet.host_mut(0).stop();
    fleet.host_mut(0).add_flag("--no-sandboxes");
    fleet.host_mut(0).start();
    let lasting = fleet.host(0);
    wait_until("the sandbox has left", || {
        let shown = lasting.cli(["sandbox", "show", "a"]).stdout;
        shown.contains(r#""host":"host-1""#) && shown.contains(r#""state":"running""#)
    });
    assert_eq!(ask_counter(lasting, "a"), Some(2));
    assert_eq!(lasting.create("b")["host"], "host-1");
    let back = lasting.cli(["sandbox", "move", "a", "host-0"]);
    back.assert_refused(EXIT_CONFLICT, "no-sandboxes");
    let tied = lasting.cli(["sandbox", "create", "m", "small", "--mount", "/var/tmp:/m"]);
    tied.assert_refused(EXIT_CONFLICT, "no-sandboxes");
    let read = |name: &str| {
        let text = send_request(lasting, "GET /metrics", "");
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(&format!("tidepool_{name} ")));
        value.map(|value| value.parse::<u64>().unwrap())
    };
    assert_eq!(read("host_ready"), Some(1));
    wait_until("the fleet has room", || {
        read("fleet_memory_free_bytes") > Some(0)
    });

    lasting.cli(["sandbox", "rm", "a", "b"]).json();
    lasting.cli(["host", "drain", "host-1"]).json();
    wait_until("refused work counts", || {
        let refused = lasting.cli(["sandbox", "create", "c", "small"]);
        assert!(refused.stdout.contains("no_room"), "{refused:?}");
        (read("fleet_memory_bytes"), read("fleet_waiting_sandboxes")) == (Some(0), Some(1))
    });
}
