"""The parts `network` and `cost`: the CPU time of one host, with all programs that it starts."""

import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial

from benches.cluster import run_all
from benches.machine import BenchError, say
from cpu_time import CountedCluster
from storms import Figures, divide_population

AT_ONCE = 4
# A host ends some work after its response.
SETTLE_S = 1
COMMANDS = 10


def time_each(cluster: CountedCluster, work: Callable[[str], None], names: Sequence[str]) -> float:
    """Returns the mean CPU time of the work for one sandbox."""
    before = cluster.read_cpu_ms()
    run_all(work, names, AT_ONCE)
    time.sleep(SETTLE_S)
    return (cluster.read_cpu_ms() - before) / len(names)


def name_sandboxes(prefix: str, count: int) -> list[str]:
    """A name is the key of its creation, so no name is used twice."""
    return [f"{prefix}-{time.monotonic_ns()}-{number}" for number in range(count)]


def fill(cluster: CountedCluster, count: int) -> list[str]:
    names = name_sandboxes("idle", count)
    run_all(cluster.create, names, AT_ONCE)
    time.sleep(SETTLE_S)
    return names


def measure_added_cpu(cluster: CountedCluster, window: int, rounds: int) -> dict[str, float]:
    """Returns the CPU time that a network adds to a start and to a removal."""

    def time_both(network: bool) -> dict[str, float]:
        names = name_sandboxes("box", window)
        start_ms = time_each(cluster, partial(cluster.create, network=network), names)
        return {"start": start_ms, "removal": time_each(cluster, cluster.remove, names)}

    pairs = [(time_both(network=False), time_both(network=True)) for _ in range(rounds)]
    return {
        step: statistics.median(networked[step] - plain[step] for plain, networked in pairs)
        for step in ("start", "removal")
    }


def measure_network(cluster: CountedCluster, sandboxes: int, rounds: int) -> Figures:
    window, few = divide_population(sandboxes)
    fill(cluster, few - window)
    among_few = measure_added_cpu(cluster, window, rounds)
    fill(cluster, sandboxes - few)
    among_many = measure_added_cpu(cluster, window, rounds)
    figures = {}
    for step in among_few:
        figures[f"network_{step}_cpu_few_ms"] = among_few[step]
        figures[f"network_{step}_cpu_many_ms"] = among_many[step]
        if min(among_few[step], among_many[step]) > 0:
            figures[f"network_{step}_cpu_ratio"] = among_many[step] / among_few[step]
        else:
            say(f"a network adds less to a {step} than the noise, so it has no ratio")
    return figures


def run_episode(cluster: CountedCluster, name: str) -> None:
    """Every second command writes a file, and the next one reads it."""
    cluster.create(name)
    for step in range(COMMANDS // 2):
        cluster.exec(name, f"echo {step} >/root/step")
        if (found := cluster.exec(name, "cat /root/step")) != str(step):
            raise BenchError(f"{name} has lost its turn: its file has {found!r}")
    cluster.remove(name)


def time_episodes(cluster: CountedCluster, population: int) -> float:
    """Leaves the host empty, since its mounts and rules would slow the other host down."""
    idle = fill(cluster, max(population - AT_ONCE, 0))
    cpu_ms = time_each(cluster, partial(run_episode, cluster), name_sandboxes("box", population))
    run_all(cluster.remove, idle, AT_ONCE)
    return cpu_ms


def measure_cost(
    current: CountedCluster, earlier: CountedCluster, sandboxes: int, rounds: int
) -> Figures:
    population, _ = divide_population(sandboxes)
    pairs = [
        (time_episodes(current, population), time_episodes(earlier, population))
        for _ in range(rounds)
    ]
    return {
        "episode_cpu_ms": statistics.median(own for own, _ in pairs),
        "episode_cpu_before_ms": statistics.median(before for _, before in pairs),
        "episode_cpu_ratio": statistics.median(own / before for own, before in pairs),
    }
