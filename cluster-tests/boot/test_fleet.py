"""The manual's texts make a fleet, also from a machine image and at a second boot."""

from launcher import wait_until
from texts import extract_script

START_COUNTER = "sh -c 'sleep 9999 >/dev/null 2>&1 & echo $! >/pid'"
IS_ALIVE = "sh -c 'kill -0 $(cat /pid)'"


def list_active(store):
    hosts = store.ask("host list")
    return {host["name"]: host for host in hosts if host["state"] == "active"}


def has_new_id(machine):
    return "has taken a new id" in machine.run("journalctl --boot --unit tidepool-host")


def test_lasting_hosts_are_ready_and_take_no_sandboxes(stores):
    assert list(list_active(stores[0])) == ["store-1", "store-2", "store-3"]
    for store in stores:
        store.run("curl --fail http://127.0.0.1:9440/readyz")
        refusal = store.try_script("tidepool --json sandbox create box base")
        assert "no_room" in refusal.stdout


def test_clones_become_two_hosts_and_a_notice_moves_processes(cloud, stores, spot_image):
    clones = [cloud.add_machine(f"clone-{number}", spot_image) for number in (1, 2)]
    for number, clone in enumerate(clones, 11):
        clone.boot(number, cloud.fill_text(1))
    for clone in clones:
        clone.wait_for_cloud_init()
    active = list_active(stores[0])
    assert active["clone-1"]["id"] != active["clone-2"]["id"]
    [renamed] = filter(has_new_id, clones)
    [noticed] = set(clones) - {renamed}

    stores[0].run(f"tidepool sandbox create box base --host {noticed.name}")
    stores[0].run(f"tidepool exec box -- {START_COUNTER}")
    noticed.give_notice()
    wait_until(
        "the sandbox runs on the other clone",
        lambda: list_active(stores[0])[renamed.name]["sandboxes"] == 1,
    )
    stores[1].run(f"tidepool exec box -- {IS_ALIVE}")
    noticed.cut_power()

    # A machine with another address keeps its id and its sandbox.
    renamed.shut_down()
    copy = cloud.add_machine("clone-3", renamed)
    renamed.boot(13, cloud.fill_text(1))
    renamed.wait_for_cloud_init()
    renamed.run(extract_script(cloud.fill_text(1)))
    again = list_active(stores[0])[renamed.name]
    assert (again["id"], again["addr"]) == (active[renamed.name]["id"], "192.0.2.13:7440")
    stores[2].run(f"tidepool exec box -- {IS_ALIVE}")

    # A disk with the sandbox's files adopts nothing.
    copy.boot(14, cloud.fill_text(1))
    copy.wait_for_cloud_init()
    assert has_new_id(copy)
    sleepers = [m.try_script("pgrep -cfx 'sleep 9999'").stdout for m in (renamed, copy)]
    assert sleepers == ["1\n", "0\n"]
    stores[0].run("tidepool sandbox rm box")

    # The image's id is free again, and the drain of the notice has ended with its machine.
    heir = cloud.add_machine("clone-4", spot_image)
    heir.boot(15, cloud.fill_text(1))
    wait_until("the next clone is active", lambda: heir.name in list_active(stores[0]))
    assert list_active(stores[0])[heir.name]["id"] == active[noticed.name]["id"]
    for machine in (renamed, copy, heir):
        machine.shut_down()


def test_store_machine_boots_at_another_address_and_its_clone_is_refused(cloud, stores):
    moved, text = stores[1], cloud.fill_text(0)
    host_id = moved.run("cat /var/lib/tidepool/host.id")
    moved.shut_down()
    clone = cloud.add_machine("copy", moved)
    cloud.network.names["store-2"] = "192.0.2.22"
    moved.boot(22, text)
    moved.wait_for_cloud_init()
    moved.run(extract_script(text))
    assert list_active(stores[0])["store-2"]["id"] == host_id
    wait_until("the node is back", lambda: "192.0.2.22" in stores[0].run("tidepool node list"))

    clone.boot(23, text)
    wait_until(
        "the clone names its original",
        lambda: "runs at 192.0.2.22:7480" in clone.run("journalctl --unit tidepool-store"),
    )
    clone.cut_power()
    wait_until("the store is whole", lambda: "on 3 nodes" in moved.run("tidepool status"))
    assert moved.ask("image show base")["name"] == "base"
