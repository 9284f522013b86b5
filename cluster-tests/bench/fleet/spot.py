"""The parts `notice` and `churn`: spot hosts that leave, and a fleet whose machines all change."""

import itertools
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from benches.cluster import Cluster, run_all
from benches.machine import BenchError, say
from launcher import wait_until
from memory import grow_worker, start_workers
from rewards import SOLUTION, STEPS, try_step
from sandbox_pids import list_sandbox_pids

# GCP gives so many seconds.
NOTICE_S = 30
SANDBOX_MIB = 50
# It prints the time of its start, so a second run shows.
WAITING = "began=$(date +%s%N); sleep 600 & echo $! >pid; wait $! 2>/dev/null || true; echo $began"
RELEASE = "until [ -s pid ]; do sleep 0.1; done; kill $(<pid)"
EPISODES_AT_ONCE = 8
THINKING_S = 0.5
REPLACE_NODE_AFTER = "5s"
# An operator steps in if the cluster has not mended itself after this time.
PATIENCE_S = 300


class Cloud(HTTPServer):
    """Imitates the flag `preempted` of GCP for one machine."""

    def __init__(self) -> None:
        self.has_notice = False
        cloud = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(str(cloud.has_notice).upper().encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class SpotFleet(Cluster):
    """The fleet of the manual. Its first host is lasting, and the others join with a token."""

    def __init__(self, binaries: Path, directory: Path, has_network: bool) -> None:
        super().__init__(binaries, directory, [], has_network)
        self.store_options = [f"--replace-node-after={REPLACE_NODE_AFTER}"]
        self.clouds: dict[str, Cloud] = {}
        self.operator_actions = 0
        self._token = ""

    def list_lasting(self) -> list[str]:
        return [name for name in self.living if name not in self.clouds]

    def operate(self, method: str, path: str, body: object = None) -> Any:
        return self.living[self.list_lasting()[0]].call(method, path, body)

    def add_host(self) -> None:
        if not self.living:
            super().add_host()
            invitation = {"minutes": 24 * 60, "uses": 0, "spot": True}
            self._token = self.operate("POST", "hosts", invitation)["token"]
            return
        self.clouds[self.name_next_host()] = Cloud()
        super().add_host()

    def list_options(self, name: str) -> list[str]:
        if name not in self.clouds:
            return [*super().list_options(name), "--forget-after=10s"]
        metadata = f"--spot-metadata=127.0.0.1:{self.clouds[name].server_port}"
        return ["--spot=gcp", metadata, f"--join={self._token}", "--registries=none"]

    def reclaim(self, name: str, has_notice: bool) -> None:
        """Takes the machine of a host away."""
        if has_notice:
            self.clouds[name].has_notice = True
            time.sleep(NOTICE_S)
        self.kill_hosts([name])

    def wait_or_act(self, event: str, has_happened: Callable[[], bool], *action: Any) -> None:
        try:
            wait_until(event, has_happened, PATIENCE_S)
        except TimeoutError as error:
            say(f"an operator acts: {error}")
            self.operator_actions += 1
            self.operate("POST", *action)
            wait_until(event, has_happened, PATIENCE_S)

    def replace_host(self, name: str, has_notice: bool) -> None:
        if name in self.clouds:
            self.add_host()
        else:
            super().add_host()
        self.reclaim(name, has_notice)

        def is_forgotten() -> bool:
            hosts = self.operate("GET", "hosts")
            return all(host["name"] != name or host["state"] == "removed" for host in hosts)

        removal = f"hosts/{name}/state", {"state": "removed"}
        self.wait_or_act(f"{name} is forgotten", is_forgotten, *removal)

    def replace_node(self, number: int, has_notice: bool) -> None:
        """Puts an empty machine at the address of a store node."""
        address = self.store_addresses[number]
        (old,) = (n["id"] for n in self.operate("GET", "store/nodes") if n["addr"] == address)
        pid = self.store_pids[number]
        os.kill(pid, signal.SIGTERM if has_notice else signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        shutil.rmtree(self.directory / f"store-{number}/data")
        self.store_pids[number] = self.start_node(number)

        def is_replaced() -> bool:
            try:
                nodes = [n for n in self.operate("GET", "store/nodes") if n["state"] != "removed"]
                copies = self.operate("GET", "status")["store"].get("copies")
            except BenchError:
                return False
            return len(nodes) == copies == 3 and all(node["id"] != old for node in nodes)

        removal = f"store/nodes/{old}/state", {"state": "removed", "dead": True}
        self.wait_or_act(f"store node {old} is replaced", is_replaced, *removal)


def count_waiting(ids: set[str]) -> int:
    """Counts the sandboxes in which a command waits. A request would checkpoint that command."""
    waiting = set()
    for pid in list_sandbox_pids(ids):
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_bytes() == b"sleep\x00600\x00":
                waiting.add(os.readlink(f"/proc/{pid}/ns/pid"))
    return len(waiting)


def measure_notice(fleet: SpotFleet, sandboxes: int) -> dict[str, float]:
    host = next(iter(fleet.clouds))
    names = [f"noticed-{number}" for number in range(sandboxes)]
    run_all(lambda name: fleet.create(name, host=host), names, 4)
    start_workers(fleet, names)
    run_all(lambda name: grow_worker(fleet, name, SANDBOX_MIB), names, 4)
    with ThreadPoolExecutor(sandboxes) as clients:
        commands = [clients.submit(try_step, fleet.exec, name, WAITING) for name in names]
        ids = {info["id"] for info in fleet.list_sandboxes()}
        wait_until("all commands run", lambda: count_waiting(ids) >= sandboxes)
        noticed_ns = time.time_ns()
        fleet.reclaim(host, has_notice=True)
        run_all(lambda name: try_step(fleet.exec, name, RELEASE), names, 4)
        starts = [command.result() for command in commands]
    reruns = [start for start in starts if not start.isdigit() or int(start) > noticed_ns]
    return {"noticed_sandboxes": sandboxes, "noticed_reruns": len(reruns)}


def run_episodes(fleet: SpotFleet, worker: int, done: threading.Event) -> list[str]:
    """Returns the answers of one episode after the other."""
    answers = []
    for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
        name = f"episode-{worker}-{number}"
        fleet.create(name)
        for step in STEPS:
            time.sleep(THINKING_S)
            answer = try_step(fleet.exec, name, step)
        fleet.remove(name)
        answers.append(answer)
    return answers


def measure_churn(fleet: SpotFleet) -> dict[str, float]:
    done = threading.Event()
    lasting, first_spot, second_spot = fleet.living
    with ThreadPoolExecutor(EPISODES_AT_ONCE) as pool:
        workers = [pool.submit(run_episodes, fleet, n, done) for n in range(EPISODES_AT_ONCE)]
        try:
            fleet.replace_host(lasting, has_notice=False)
            for number in range(3):
                fleet.replace_node(number, has_notice=number != 1)
            # The token is older than all nodes now, and than the host that has made it.
            fleet.replace_host(first_spot, has_notice=True)
            fleet.replace_host(second_spot, has_notice=False)
        finally:
            done.set()
    answers = [answer for worker in workers for answer in worker.result()]
    wrong = [answer for answer in answers if answer != SOLUTION]
    for answer in wrong:
        say(f"a wrong answer: {answer!r}")
    return {
        "churn_episodes": len(answers),
        "churn_wrong_rewards": len(wrong),
        "churn_operator_actions": fleet.operator_actions,
    }
