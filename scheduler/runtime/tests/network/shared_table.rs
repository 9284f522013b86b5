//! The one table that a daemon has for all its sandboxes. Each test has a network namespace of its
//! own.

use super::Outside;
use super::changing_host::{CONNECT, enter_own_network, restart, with_network};
use crate::common::{self, Host, eventually, output, sh};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use tidepool_runtime::{LinkRange, Network, SandboxName, SandboxSpec};
use tidepool_testing::wait_until_async;

fn with_private_networks() -> SandboxSpec {
    SandboxSpec {
        network: Network::PrivateNat,
        ..common::spec()
    }
}

/// Returns the twelve digits in the names of a sandbox's link and namespaces.
fn read_id(host: &Host, name: &SandboxName) -> String {
    let record = host
        .dir
        .path()
        .join(format!("run/sandboxes/{name}/record.json"));
    let record: Value = serde_json::from_slice(&fs::read(record).expect("read")).expect("JSON");
    let path = record["netns"].as_str().expect("a path");
    path.trim_start_matches("/run/netns/tp-").to_owned()
}

/// Lists the ids of the sandboxes in all sets of this name.
fn list_ids(set: &str) -> BTreeSet<String> {
    let ruleset: Value = serde_json::from_str(&sh("nft --json list ruleset")).expect("JSON");
    let items = ruleset["nftables"].as_array().expect("a list").iter();
    let sets = items.filter(|item| item["set"]["name"] == set);
    let links = sets
        .filter_map(|item| item["set"]["elem"].as_array())
        .flatten();
    let ids = links.map(|link| link.as_str().expect("a name").trim_start_matches("tpo"));
    ids.map(String::from).collect()
}

/// A table that is written again gets another handle.
fn list_tables() -> Vec<String> {
    let lines = sh("nft --handle list ruleset | grep '^table ip tidepool' || true");
    lines.lines().map(String::from).collect()
}

fn assert_nothing_is_left() {
    let list = "nft list ruleset; ip -br link | grep tpo; ls -A /run/tidepool-nat";
    assert_eq!(sh(list), "resolv.conf\n");
}

#[tokio::test]
async fn sandboxes_change_only_elements_of_their_daemons_table() {
    if !enter_own_network() {
        return;
    }
    let (host, other_host, _outside) = (Host::new().await, Host::new().await, Outside::new());
    let (first, _) = host.sandbox_with("first", &with_network()).await;
    let table = list_tables();
    let (plain, plain_client) = host.sandbox_with("plain", &with_network()).await;
    let (trusted, trusted_client) = host.sandbox_with("trusted", &with_private_networks()).await;
    host.runtime.destroy(&first).await.expect("destroyed");
    assert_eq!((list_tables(), table.len()), (table.clone(), 1));
    let [plain_id, trusted_id] = [&plain, &trusted].map(|name| read_id(&host, name));
    assert_eq!(
        list_ids("links"),
        [plain_id.clone(), trusted_id.clone()].into()
    );
    assert_eq!(list_ids("private_links"), [trusted_id].into());
    eventually(&trusted_client, CONNECT).await;
    host.runtime.destroy(&trusted).await.expect("destroyed");
    assert_eq!(list_ids("links"), [plain_id].into());
    assert_eq!(list_ids("private_links"), [].into());

    let (other, other_client) = other_host.sandbox_with("other", &with_network()).await;
    assert_eq!(list_tables().len(), 2);
    eventually(&plain_client, CONNECT).await;
    host.runtime.destroy(&plain).await.expect("destroyed");
    assert_eq!(list_tables().len(), 1);
    eventually(&other_client, CONNECT).await;
    other_host.runtime.destroy(&other).await.expect("destroyed");
    assert_nothing_is_left();
}

#[tokio::test]
async fn route_of_a_sandbox_has_only_permanent_neighbours() {
    if !enter_own_network() {
        return;
    }
    let (host, _outside) = (Host::new().await, Outside::new());
    let (name, client) = host.sandbox_with("neighbours", &with_network()).await;
    eventually(&client, CONNECT).await;
    let id = read_id(&host, &name);
    let neighbours = sh(&format!(
        "set -e; ip neigh show dev tpo{id}; ip -n tp-{id}-r neigh; ip -4 -n tp-{id} neigh"
    ));
    let states = neighbours
        .lines()
        .map(|line| line.split_whitespace().last());
    assert_eq!(
        Vec::from_iter(states),
        [Some("PERMANENT"); 4],
        "{neighbours}"
    );
}

/// The runtime has one thread here, so it repairs nothing during a call of `sh`.
#[tokio::test]
async fn new_sandbox_gets_rules_for_the_host_as_it_is_now() {
    if !enter_own_network() {
        return;
    }
    let host = Host::new().await;
    let (first, _) = host.sandbox_with("first", &with_network()).await;
    let rules = sh("nft list ruleset | grep ifname");
    sh("set -e; nft flush $(nft list tables); ip addr add 203.0.113.9/32 dev lo");
    let (second, _) = host.sandbox_with("second", &with_network()).await;
    assert_eq!(sh("nft list ruleset | grep ifname"), rules);
    let ids = [&first, &second].map(|name| read_id(&host, name));
    let of_router = sh(&format!("ip netns exec tp-{}-r nft list ruleset", ids[1]));
    assert!(of_router.contains("203.0.113.9"), "{of_router}");
    assert_eq!(list_ids("links"), ids.into());
}

#[tokio::test]
async fn firewall_that_is_loaded_from_an_old_copy_gets_todays_links() {
    if !enter_own_network() {
        return;
    }
    let (host, _outside) = (Host::new().await, Outside::new());
    let copy = host.dir.path().join("firewall").display().to_string();
    let (gone, _) = host.sandbox_with("gone", &with_private_networks()).await;
    sh(&format!(
        "{{ echo flush ruleset; nft list ruleset; }} >{copy}"
    ));
    let (name, client) = host.sandbox_with("new", &with_network()).await;
    host.runtime.destroy(&gone).await.expect("destroyed");
    sh(&format!("nft -f {copy}"));
    let ids = BTreeSet::from([read_id(&host, &name)]);
    wait_until_async("the sets are repaired", async || list_ids("links") == ids).await;
    assert_eq!(list_ids("private_links"), [].into());
    eventually(&client, CONNECT).await;
}

#[tokio::test]
async fn adopted_sandbox_moves_from_its_own_table_and_keeps_its_connection() {
    if !enter_own_network() {
        return;
    }
    let (mut host, outside) = (Host::new().await, Outside::new());
    let (name, client) = host.sandbox_with("adopted", &with_private_networks()).await;
    let id = read_id(&host, &name);
    restart(&mut host, "empty", LinkRange::default()).await;
    // Release 0.5 names the table in this way.
    sh(&format!(
        "nft -f - <<<'flush ruleset; table ip tidepool_{id} {{ chain out {{
            type nat hook postrouting priority 100; iifname tpo{id} masquerade; }}; }}'"
    ));
    let server = outside.listen(8001);
    let wait = "exec 3<>/dev/tcp/198.51.100.2/8001; echo >/tmp/connected; cat <&3";
    let job = client.spawn(common::script("wait", wait)).await;
    eventually(&client, "[ -e /tmp/connected ]").await;

    restart(&mut host, "run", LinkRange::default()).await;
    let tables = list_tables();
    assert!(tables.len() == 1 && !tables[0].contains(&id), "{tables:?}");
    assert_eq!(list_ids("private_links"), [id].into());
    let (mut connection, _) = server.accept().expect("a connection");
    std::io::Write::write_all(&mut connection, b"still there").expect("sent");
    drop(connection);
    let finished = job.expect("spawned").wait(100).await.expect("its end");
    assert_eq!(finished.stdout, b"still there");
    assert_eq!(
        output(&client, "cat </dev/tcp/10.99.255.2/8000").await,
        "10.99.255.1"
    );
    host.runtime.destroy(&name).await.expect("destroyed");
    assert_nothing_is_left();
}

#[tokio::test]
async fn new_daemon_keeps_exactly_the_links_that_exist() {
    if !enter_own_network() {
        return;
    }
    let (mut host, _outside) = (Host::new().await, Outside::new());
    let (damaged, client) = host.sandbox_with("damaged", &with_network()).await;
    let (half_removed, _) = host.sandbox_with("removed", &with_private_networks()).await;
    let (half_made, _) = host.sandbox_with("made", &with_network()).await;
    let names = [&damaged, &half_removed, &half_made];
    let [damaged_id, removed_id, made_id] = names.map(|name| read_id(&host, name));
    restart(&mut host, "empty", LinkRange::default()).await;
    let record = host
        .dir
        .path()
        .join(format!("run/sandboxes/{damaged}/record.json"));
    let whole = fs::read(&record).expect("read");
    fs::write(&record, "{").expect("written");
    sh(&format!(
        "set -e; ip link del tpo{removed_id}
         nft delete element $(nft list tables | cut -d' ' -f2-) links {{ tpo{made_id} }}"
    ));

    restart(&mut host, "run", LinkRange::default()).await;
    assert_eq!(list_ids("links"), [damaged_id, made_id].into());
    assert_eq!(list_ids("private_links"), [].into());
    for name in [&half_removed, &half_made] {
        host.runtime.destroy(name).await.expect("destroyed");
    }
    eventually(&client, CONNECT).await;
    fs::write(&record, whole).expect("written");
    host.runtime.destroy(&damaged).await.expect("destroyed");
    assert_nothing_is_left();
}
