"""The part `bursts`: creations ask one host, every second time while the store changes its leader.

The leader of the meta group places sandboxes. No API names it, but it also answers for the event
log, so a read of that log waits for an election if the leader is stopped.
"""

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext

from benches.cluster import Cluster, run_all
from benches.machine import BenchError, say
from faults import keep_stopped
from memory import create_burst, measure_spread, start_workers

# The other nodes elect a new leader after 1 to 2 s. A shorter wait than this has seen no election.
ELECTION_S = 0.8
# A burst begins so long after the leader has stopped: before, during and just after the election.
DELAYS_S = [0.0, 1.0, 2.0, 0.5, 1.5]
# Within this time, a stopped leader leads again, and the hosts report their loads.
CALM_S = 5
TRIES = 3


def time_event_read(cluster: Cluster) -> float:
    began = time.monotonic()
    cluster.ask(lambda api: api.call("GET", "events?limit=1"), next(iter(cluster.living)))
    return time.monotonic() - began


def find_leader(cluster: Cluster) -> int:
    """Returns the pid of the store node that leads the meta group."""
    for pid in cluster.store_pids * TRIES:
        time.sleep(CALM_S)
        # Afterwards the host knows the present leader, and asks no other node first.
        time_event_read(cluster)
        with keep_stopped(pid):
            if time_event_read(cluster) >= ELECTION_S:
                return pid
    raise BenchError("no store node seems to lead the meta group")


@contextmanager
def change_leader(cluster: Cluster, leader: int, delay_s: float) -> Iterator[None]:
    """Keeps the leader stopped, and lets the body begin `delay_s` after the stop."""
    time_event_read(cluster)
    with ThreadPoolExecutor(1) as background, keep_stopped(leader):
        read = background.submit(time_event_read, cluster)
        time.sleep(delay_s)
        yield
    if read.result() < ELECTION_S:
        raise BenchError("the stopped store node did not lead, so no leader has changed")


def measure_bursts(cluster: Cluster, rounds: int, size: int, host_mib: int) -> dict[str, float]:
    numbers = itertools.count()

    def measure_burst(fault: AbstractContextManager[None]) -> float:
        number = next(numbers)
        names = [f"box-{number}-{box}" for box in range(size)]
        asked = list(cluster.living)[number % len(cluster.living)]
        time.sleep(CALM_S)
        with fault:
            create_burst(cluster, names, asked, host_mib)
        start_workers(cluster, names)
        spread = measure_spread(cluster)
        run_all(cluster.remove, names)
        return spread

    leader = find_leader(cluster)
    spreads = []
    for delay_s in itertools.islice(itertools.cycle(DELAYS_S), rounds):
        calm = measure_burst(nullcontext())
        disturbed = measure_burst(change_leader(cluster, leader, delay_s))
        say(f"spread {calm:.2f} without a fault, and {disturbed:.2f} {delay_s} s after a stop")
        spreads += [calm, disturbed]
    return {"bursts": len(spreads), "worst_spread_ratio": max(spreads)}
