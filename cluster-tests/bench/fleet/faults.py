"""The faults that the part `episodes` draws. Each one ends by itself."""

import os
import shlex
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from machine import BenchError, run

from cluster import Cluster, run_all

# A host loses its sandboxes within this time.
OUTAGE_S = 8
# A store node loses its leadership within this time.
STOP_S = 2.5
HOGS = 3


def kill_host(cluster: Cluster, host: str) -> None:
    cluster.kill_hosts([host])
    time.sleep(OUTAGE_S)
    cluster.start_host(host)


@contextmanager
def keep_stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def stop_process(pid: int, seconds: float) -> None:
    with keep_stopped(pid):
        time.sleep(seconds)


def hang_host(cluster: Cluster, host: str) -> None:
    stop_process(cluster.living[host].pid, OUTAGE_S)


def cut_off_host(cluster: Cluster, host: str) -> None:
    """Drops the packets of the host's ports. Clients still reach its socket."""
    owner = f"pid={cluster.living[host].pid},"
    lines = [line for line in run("ss", "-Hlnptu").splitlines() if owner in line]
    ports = {line.split()[4].rpartition(":")[2] for line in lines}
    rules = "; ".join(f"th {end} {{ {', '.join(ports)} }} drop" for end in ("sport", "dport"))
    chain = f"chain input {{ type filter hook input priority 0; {rules}; }}"
    run("nft", f"table inet cut {{ {chain}; }}")
    try:
        time.sleep(OUTAGE_S)
    finally:
        run("nft", "delete table inet cut")


def change_leaders(cluster: Cluster, _host: str) -> None:
    """Stops each store node in turn, so that every shard gets a new leader."""
    for pid in cluster.store_pids:
        stop_process(pid, STOP_S)


def press_memory(cluster: Cluster, host: str, host_mib: int) -> None:
    """Lets sandboxes outgrow a host together."""
    names = [f"hog-{time.monotonic_ns()}-{number}" for number in range(HOGS)]
    steps = host_mib * 2 // 5 // 4
    program = f"""import time
heap = [(time.sleep(0.05), bytes([n % 255 + 1]) * (4 << 20)) for n in range({steps})]
time.sleep(2)"""

    def grow(name: str) -> None:
        # A hog may be refused or killed, since it is the fault.
        with suppress(BenchError):
            cluster.create(name, host=host, memory_bytes=host_mib // 2 << 20)
            cluster.exec(name, f"python3 -c {shlex.quote(program)}")
        cluster.remove(name)

    run_all(grow, names)


def list_faults(host_mib: int) -> dict[str, Callable[[Cluster, str], None]]:
    return {
        "dead": kill_host,
        "hung": hang_host,
        "cut_off": cut_off_host,
        "leader": change_leaders,
        "pressure": lambda cluster, host: press_memory(cluster, host, host_mib),
    }
