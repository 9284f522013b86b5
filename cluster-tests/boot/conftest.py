import hashlib
import os
import secrets
from pathlib import Path

import pytest

from launcher import wait_until
from machines import Machine
from network import SERVER, Network
from texts import fill_text, read_texts

PACKAGES = Path(os.environ["BOOT_PACKAGES"])
SPOT_MEMORY_MIB = 512


class Cloud:
    def __init__(self):
        self.network, self.machines = Network(PACKAGES), []
        self.values = {"STORE_SECRET": secrets.token_hex(32), "DOMAIN_KEY": secrets.token_hex(32)}

    def add_machine(self, name, image=None, shared=None):
        shared = {Path(os.environ["BOOT_IMAGE"]): "/srv/image"} | (shared or {})
        work, system = (Path(os.environ[name]) for name in ("BOOT_WORK", "BOOT_SYSTEM"))
        self.machines.append(machine := Machine(work, name, system, shared))
        if image:
            machine.copy_disk(image)
        return machine

    def fill_text(self, number, pattern="tidepool_*.deb"):
        [package] = PACKAGES.glob(pattern)
        values = self.values | {
            "SCRIPT_URL": f"http://{SERVER}/install.sh",
            "PACKAGE_URL": f"http://{SERVER}/{package.name}",
            "DIGEST": hashlib.sha256(package.read_bytes()).hexdigest(),
        }
        return fill_text(read_texts()[number], values, [f'total-memory = "{SPOT_MEMORY_MIB}MiB"'])


@pytest.fixture(scope="session")
def cloud():
    cloud = Cloud()
    yield cloud
    for machine in cloud.machines:
        machine.cut_power()


@pytest.fixture(autouse=True)
def print_logs(cloud):
    """pytest shows them after a failure."""
    yield
    for machine in filter(Machine.is_on, cloud.machines):
        print(machine.try_script("journalctl --lines 40 --unit 'tidepool-*'").stdout)


@pytest.fixture(scope="session")
def stores(cloud):
    """The founder boots neither first nor last, and the third machine takes the tarball."""
    stores = [cloud.add_machine(f"store-{number}") for number in (1, 2, 3)]

    def boot(number, text):
        stores[number - 1].boot(number, text)
        cloud.network.names[f"store-{number}"] = stores[number - 1].address

    boot(3, cloud.fill_text(0, "*.tar.gz"))
    boot(1, cloud.fill_text(0))
    status = "systemctl show --property StatusText tidepool-store"
    wait_until(
        "the founder names the missing peer",
        lambda: "no answer from store-2:7480;" in stores[0].try_script(status).stdout,
    )
    assert "127.0.1.1" in stores[0].run("getent hosts store-1")
    assert stores[0].try_script("tidepool status").returncode != 0
    boot(2, cloud.fill_text(0))
    for store in stores:
        store.wait_for_cloud_init()
        assert "store" not in store.run("ls /var/lib/tidepool").replace("store.id", "")
    wait_until(
        "all data has three copies", lambda: "on 3 nodes" in stores[0].run("tidepool status")
    )
    stores[0].run("tidepool image import base /srv/image")
    cloud.values["SPOT_TOKEN"] = stores[0].run("tidepool -q host invite --spot")
    return stores


@pytest.fixture(scope="session")
def spot_image(cloud, stores):
    """A spot host that has joined, and was shut down with its id on its disk."""
    machine = cloud.add_machine("image")
    machine.boot(10, cloud.fill_text(1))
    machine.wait_for_cloud_init()
    assert "store" not in machine.run("ls /var/lib/tidepool").replace("store.id", "")
    machine.shut_down()
    return machine
