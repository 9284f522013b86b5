"""Hosts and store nodes that go away, as pods do."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from conftest import COUNT, COUNTER, STORES
from launcher import wait_until


def is_frozen(pid):
    groups = dict(line.split(":")[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().split())
    if "freezer" in groups:
        return (
            "FROZEN" in Path(f"/sys/fs/cgroup/freezer{groups['freezer']}/freezer.state").read_text()
        )
    return "frozen 1" in Path(f"/sys/fs/cgroup{groups['']}/cgroup.events").read_text()


def test_announced_restart_is_no_failover_and_a_vanished_host_is_forgotten(hosts, operator):
    stayer, leaver = hosts
    leaver.cli("sandbox create web root")
    leaver.exec("web", COUNTER)
    pids, losses = leaver.list_pids(), operator("events --kind host.lost")["events"]
    leaver.daemon.terminate()
    leaver.daemon.wait()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(stayer.exec, "web", COUNT)
        wait_until("its lease has ended", lambda: is_frozen(pids[0]))
        # Its idle time is longer than a lease, and so than the wait for a failover.
        operator("sandbox create clock root --sleep-after 3s")
        wait_until("it sleeps", lambda: "asleep_since_ms" in operator("sandbox show clock"))
        leaver.revive()
    assert waiting.result()["text"] == "1"
    assert set(pids) <= set(leaver.list_pids())
    assert operator("events --kind host.lost")["events"] == losses

    guards = subprocess.check_output(["pgrep", "-P", str(leaver.daemon.pid), "-f", "lease-guard"])
    assert "/tidepool-helpers" in Path(f"/proc/{int(guards)}/cgroup").read_text()
    leaver.kill_machine()
    assert stayer.exec("web", COUNT)["text"] == "2"
    wait_until("it is forgotten", lambda: len(operator("host list")) == 1)
    leaver.revive()
    wait_until("it takes sandboxes", lambda: operator("sandbox move web host-1"))
    assert leaver.exec("web", COUNT)["text"] == "3"


def test_store_and_hosts_get_around_flows_that_a_stale_nat_swallows(hosts, store):
    hosts[0].cli("sandbox create web root")
    pairs = "udp sport . udp dport"
    table = f"table ip stale {{ set flows {{ typeof {pairs}; flags dynamic; }}; "
    table += "chain out { type filter hook input priority 0; }; }"
    subprocess.run(["nft", f"{table}; add rule stale out add @flows {{ {pairs} }}"], check=True)
    hosts[1].exec("web", COUNTER)
    subprocess.run(
        ["nft", f"flush chain stale out; add rule stale out {pairs} @flows drop"], check=True
    )
    try:
        wait_until("it works", lambda: hosts[1].exec("web --key k", COUNT)["text"] == "1")
    finally:
        subprocess.run(["nft", "delete table stale"], check=True)


def test_store_comes_back_at_new_addresses_but_not_with_another_secret(hosts, store, tmp_path):
    hosts[0].cli("sandbox create web root")
    hosts[0].exec("web", COUNTER)
    store.kill()
    (tmp_path / "secret").write_text("x" * 32)
    argv = [*store.build_command(0, STORES[3:]), f"--secret={tmp_path}/secret"]
    refusal = subprocess.run(argv, capture_output=True, text=True, timeout=300).stderr
    # The last node gets the old address of the first.
    moved = [*STORES[3:5], STORES[0]]
    store.start(moved)
    assert "another secret" in refusal
    wait_until("it works", lambda: hosts[1].exec("web --key k", COUNT)["text"] == "1")
    wait_until("all are listed", lambda: {n["addr"] for n in hosts[0].cli("node list")} == {*moved})
