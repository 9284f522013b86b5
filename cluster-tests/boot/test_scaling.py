"""An autoscaler follows the manual's rule, and reads only the metrics."""

import math
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor, as_completed

import tidepool

from conftest import SPOT_MEMORY_MIB
from launcher import wait_until

MACHINE_BYTES = SPOT_MEMORY_MIB << 20
SANDBOX_BYTES = 128 << 20
EPISODES = 8
MOST_MACHINES = 3
# The manual's ten minutes.
CALM_S = 15
# It counts its steps only in its memory.
COUNTER = """
import itertools, os, socket
memory = bytearray(b"x") * (90 << 20)
server = socket.create_server(("127.0.0.1", 8000))
if os.fork() == 0:
    os.closerange(0, 3)
    for count in itertools.count(1):
        with server.accept()[0] as client:
            client.sendall(b"%d" % count)
"""
STEP = ["bash", "-c", "cat </dev/tcp/127.0.0.1/8000"]


def count_wanted(store):
    with urllib.request.urlopen(f"http://{store.address}:9440/metrics") as response:
        lines = [line.split() for line in response.read().decode().splitlines()]
    gauges = {line[0]: int(line[1]) for line in lines if line[0].startswith("tidepool_fleet_")}
    if not gauges:
        return None
    used = gauges["tidepool_fleet_memory_bytes"] - gauges["tidepool_fleet_memory_free_bytes"]
    needed = used + gauges["tidepool_fleet_waiting_sandboxes"] * SANDBOX_BYTES
    return min(math.ceil(1.25 * needed / MACHINE_BYTES), MOST_MACHINES)


class Autoscaler:
    def __init__(self, cloud, store, image):
        self.cloud, self.store, self.image = cloud, store, image
        self.running, self.sizes, self.has_ended = [], [0], threading.Event()

    def run(self):
        needed_at = time.monotonic()
        while not self.has_ended.wait(1):
            wanted = count_wanted(self.store)
            if wanted is not None and wanted > len(self.running):
                self.add_machine()
            if wanted is None or wanted >= len(self.running):
                needed_at = time.monotonic()
            elif time.monotonic() > needed_at + CALM_S:
                self.running.pop(0).shut_down()
                self.sizes.append(len(self.running))
                needed_at = time.monotonic()

    def add_machine(self):
        number = 40 + len(self.sizes)
        machine = self.cloud.add_machine(f"spot-{number}", self.image)
        machine.boot(number, self.cloud.fill_text(1))
        self.running.append(machine)
        self.sizes.append(len(self.running))


def test_fleet_grows_from_zero_and_shrinks_to_zero_while_episodes_run(cloud, stores, spot_image):
    stores[0].run("tidepool team create lab --image '*'")
    token = stores[0].run("tidepool -q token create trainer --team lab")
    scaler = Autoscaler(cloud, stores[0], spot_image)
    begun, is_over = set(), threading.Event()

    def run_episode(number):
        """The first two episodes last until only one machine is left."""
        with client.create("base", wait=900) as sandbox:
            sandbox.exec(["python3", "-c", COUNTER])
            steps = 0
            while not is_over.is_set():
                steps += 1
                result = sandbox.exec(STEP)
                begun.add(number)
                has_grown = len(begun) == EPISODES and MOST_MACHINES in scaler.sizes
                if has_grown and (number >= 2 or scaler.sizes[-1] == 1):
                    break
                is_over.wait(5)
            return result.text == str(steps)

    hosts = [f"{store.address}:7440" for store in stores]
    with (
        tidepool.Client(hosts, token=token, retry_for=300) as client,
        ThreadPoolExecutor(EPISODES + 1) as pool,
    ):
        try:
            wait_until("the fleet is empty", lambda: count_wanted(stores[0]) == 0)
            scaling = pool.submit(scaler.run)
            episodes = [pool.submit(run_episode, number) for number in range(EPISODES)]
            ended = as_completed(episodes, 900)
            assert [episode.result() for episode in ended] == [True] * EPISODES
            wait_until("the last machine has ended", lambda: scaling.done() or not scaler.sizes[-1])
        finally:
            is_over.set()
            scaler.has_ended.set()
            print("the sizes of the fleet:", scaler.sizes)
        scaling.result()
    assert (max(scaler.sizes), scaler.sizes[-1]) == (MOST_MACHINES, 0)
