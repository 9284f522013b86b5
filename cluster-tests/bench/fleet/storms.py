"""The parts `starts`, `failover` and `storm`: a cluster fills, and loses a third of its hosts."""

import os
import statistics
import time
from pathlib import Path

from benches.cluster import Cluster, run_all
from benches.machine import BenchError

Figures = dict[str, float]
# The smaller population is this part of the larger one: 60 of 480.
FEW = 1 / 8
# The starts that are measured at each population: 40 of 480.
WINDOW = 1 / 12


def read_cpu_ms(cluster: Cluster) -> tuple[float, float]:
    """Returns the CPU time of all daemons of hosts, and that of their ended children."""
    own = children = 0
    for api in cluster.living.values():
        fields = Path(f"/proc/{api.pid}/stat").read_text().rpartition(")")[2].split()
        own += int(fields[11]) + int(fields[12])
        children += int(fields[13]) + int(fields[14])
    tick_ms = 1000 / os.sysconf("SC_CLK_TCK")
    return own * tick_ms, children * tick_ms


def divide_population(sandboxes: int) -> tuple[int, int]:
    """Returns the size of the window, and that of the smaller population."""
    window = max(round(sandboxes * WINDOW), 1)
    return window, max(round(sandboxes * FEW), window)


def add_sandboxes(cluster: Cluster, first: int, end: int, **options: object) -> tuple[float, float]:
    """Returns the CPU time for each start, as `read_cpu_ms` divides it."""
    before = read_cpu_ms(cluster)
    run_all(lambda number: cluster.create(f"box-{number}", "", **options), range(first, end))
    own, children = read_cpu_ms(cluster)
    count = max(end - first, 1)
    return (own - before[0]) / count, (children - before[1]) / count


def measure_runc(cluster: Cluster, first: int, count: int) -> float:
    """Starts and removes sandboxes without a network, for which runc is the only program."""
    _, children_ms = add_sandboxes(cluster, first, first + count, network=False)
    run_all(lambda number: cluster.remove(f"box-{number}"), range(first, first + count))
    return children_ms


def measure_starts(cluster: Cluster, sandboxes: int) -> Figures:
    window, few = divide_population(sandboxes)
    figures: Figures = {}
    filling_s = 0.0
    for label, first, end in [("few", 0, few), ("many", few, sandboxes)]:
        began = time.monotonic()
        add_sandboxes(cluster, first, end - window)
        own_ms, runc_ms = add_sandboxes(cluster, end - window, end)
        filling_s += time.monotonic() - began
        if cluster.has_network:
            runc_ms = measure_runc(cluster, sandboxes + end, window)
        figures |= {f"start_cpu_{label}_ms": own_ms, f"start_runc_cpu_{label}_ms": runc_ms}
    return figures | {
        "starts_per_s": sandboxes / filling_s,
        "start_cpu_ratio": figures["start_cpu_many_ms"] / figures["start_cpu_few_ms"],
    }


def measure_turns(cluster: Cluster) -> Figures:
    """Each sandbox writes its name into a file."""
    hosts = {info["name"]: info["host"] for info in cluster.list_sandboxes()}
    began = time.monotonic()
    run_all(lambda name: cluster.exec(name, f"echo {name} >>/root/name", hosts[name]), hosts)
    return {"turns_per_s": len(hosts) / (time.monotonic() - began)}


def measure_storm(cluster: Cluster, prefix: str) -> Figures:
    """Kills a third of the hosts, and asks all their sandboxes at once for their file."""
    lost = list(cluster.living)[-(len(cluster.living) // 3) :]
    before = cluster.list_sandboxes()
    orphans = [info["name"] for info in before if info["host"] in lost]
    if not orphans:
        raise BenchError("the hosts that are to die have no sandbox; raise --sandboxes")
    cluster.kill_hosts(lost)
    began = time.monotonic()

    def time_response(name: str) -> float:
        if (found := cluster.exec(name, "cat /root/name")) != name:
            raise BenchError(f"{name} has lost its turn: its file has {found!r}")
        return time.monotonic() - began

    waits = run_all(time_response, orphans, len(orphans))
    # Each restore takes a new epoch, also that of a sandbox whose host was only late.
    epochs = sum(info["epoch"] for info in cluster.list_sandboxes())
    restores = epochs - sum(info["epoch"] for info in before)
    return {
        f"{prefix}orphans": len(orphans),
        f"{prefix}restores_per_orphan": restores / len(orphans),
        f"{prefix}median_response_ms": 1000 * statistics.median(waits),
        f"{prefix}last_response_ms": 1000 * max(waits),
    }
