"""The part `memory`: a burst of creations asks one host, and then the sandboxes grow."""

import shlex
from collections import Counter

from benches.cluster import Cluster, run_all
from benches.machine import BenchError, say

MIB = 1 << 20
FULL = 0.8
STEPS = 3
# It grows until it has the wanted MiB with its interpreter, and responds with its size.
WORKER = """
import socket
heap, server = [], socket.create_server(("127.0.0.1", 7000))
def measure():
    return int(open("/proc/self/status").read().split("RssAnon:")[1].split()[0]) >> 10
while True:
    with server.accept()[0] as peer:
        wanted = int(peer.recv(20))
        while measure() < wanted:
            heap.append(bytes([len(heap) % 255 + 1]) * (1 << 20))
        peer.sendall(b"%d" % measure())
"""
START = f"python3 -c {shlex.quote(WORKER)} >/dev/null 2>&1 &"
AWAIT = "until grep -q ':1B58 ' /proc/net/tcp || ! kill -0 $!; do sleep 0.05; done"


def grow_worker(cluster: Cluster, sandbox: str, mib: int) -> bool:
    """Returns whether the sandbox's first process lives, and has that size."""
    try:
        size = cluster.exec(sandbox, f"exec 3<>/dev/tcp/127.0.0.1/7000; echo {mib} >&3; cat <&3")
    except BenchError as error:
        say(f"{sandbox} does not respond: {error}")
        return False
    return size.isdigit() and int(size) >= mib


def measure_spread(cluster: Cluster) -> float:
    used: Counter[str] = Counter()

    def read_memory(sandbox: str) -> int:
        usage = cluster.ask(lambda api: api.call("GET", f"sandboxes/{sandbox}/usage"))
        return int(usage["memory_bytes"] - usage["cache_bytes"])

    for info in cluster.list_sandboxes():
        used[info["host"]] += read_memory(info["id"])
    return max(used.values()) * len(cluster.living) / used.total()


def create_burst(cluster: Cluster, names: list[str], asked: str, host_mib: int) -> None:
    run_all(lambda name: cluster.create(name, asked, memory_bytes=host_mib * MIB // 2), names)


def start_workers(cluster: Cluster, names: list[str]) -> None:
    run_all(lambda name: cluster.exec(name, f"{START} {AWAIT}"), names, 4)


def measure_memory(cluster: Cluster, sandboxes: int, host_mib: int) -> dict[str, float]:
    names, asked = [f"box-{number}" for number in range(sandboxes)], next(iter(cluster.living))
    create_burst(cluster, names, asked, host_mib)
    start_workers(cluster, names)
    spread = measure_spread(cluster)
    # Growth is uneven, so that a good first placement is not enough.
    hosts = {info["name"]: info["host"] for info in cluster.list_sandboxes()}
    weights = {name: 2 if hosts[name] == asked else 1 for name in names}
    unit_mib = FULL * host_mib * len(cluster.living) / sum(weights.values())

    def grow_all(living: list[str], part: float) -> list[str]:
        def grow(name: str) -> bool:
            return grow_worker(cluster, name, int(unit_mib * weights[name] * part))

        return [name for name, lives in zip(living, run_all(grow, living, 4), strict=True) if lives]

    living = names
    # The last round finds the processes that died for the growth of others.
    for step in [*range(1, STEPS + 1), STEPS]:
        living = grow_all(living, step / STEPS)
    return {"spread_ratio": spread, "killed_processes": sandboxes - len(living)}
