"""The parts `episodes` and `needless`: a trainer's workers run each drawn episode twice, once
without faults. An episode that differs from that twin has a wrong reward, unless it is masked.
"""

import argparse
import hashlib
import itertools
import json
import os
import random
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

from benches import OPS
from benches.cluster import IMAGE, run_cluster
from benches.machine import BenchError, run, say
from drawn_episodes import draw_episode
from faults import FAILOVERS, Fault, FaultyCluster, strike
from outside_servers import serve_outside
from plans import Assignment
from twins import Outcome, Twins, count_figures, count_needless, list_touching

HERE = Path(__file__).resolve().parent
HOSTS = 3
INPUT_BYTES = 64 << 10
MOST_INPUTS = 900
# With these two values, one round of `needless` usually has enough failovers.
FAILOVER_EVERY_S = 15
EPISODES_PER_FAILOVER = 5
MOST_ROUNDS = 10


def find_interpreter(uses_ray: bool) -> Path:
    """It may download, so it comes before the network is isolated."""
    requirements = HERE / "ray.txt" if uses_ray else OPS / "python/requirements/test.txt"
    directory = subprocess.check_output([OPS / "venv", requirements], text=True)
    return Path(directory.strip()) / "bin/python"


def add_inputs(directory: Path, root: Path, count: int) -> tuple[Path, list[str]]:
    """Returns a root with further files, and their paths. A file's name is its checksum."""
    layer, merged = directory / "layer", directory / "root"
    (layer / "inputs").mkdir(parents=True)
    merged.mkdir()
    paths = []
    for _ in range(count):
        content = os.urandom(INPUT_BYTES)
        paths.append(f"/inputs/{hashlib.md5(content).hexdigest()}")
        (layer / paths[-1].lstrip("/")).write_bytes(content)
    run("mount", "-t", "overlay", "-o", f"lowerdir={layer}:{root}", "overlay", merged)
    return merged, paths


def warm_up(cluster: FaultyCluster) -> None:
    """Fetches the interpreters, which would otherwise keep the CPUs from the first episodes."""
    for host in cluster.living:
        cluster.create("warm-up-" + host, host=host)
        cluster.exec("warm-up-" + host, "python3 -c 'import json, subprocess'; node -e 0")
        cluster.remove("warm-up-" + host)


def keep_harming(
    cluster: FaultyCluster, kinds: list[str], every_s: float, done: threading.Event
) -> list[Fault]:
    """Draws the faults like cards, so that each kind comes equally often."""
    began = time.monotonic()
    past: list[Fault] = []
    deck: list[str] = []
    while not done.wait(max(began + (len(past) + 1) * every_s - time.monotonic(), 0.5)):
        deck = deck or random.sample(kinds, len(kinds))
        if fault := strike(cluster, deck[-1]):
            past.append(fault)
            deck.pop()
    return past


class Trainer:
    def __init__(
        self, cluster: FaultyCluster, options: argparse.Namespace, inputs: list[str]
    ) -> None:
        self.faults: list[Fault] = []
        self._cluster, self._options = cluster, options
        self._inputs = itertools.cycle(inputs)

    def run_twins(self, count: int, kinds: list[str], every_s: float) -> list[Twins]:
        first = random.randrange(10**9)
        say(f"the seeds begin at {first}")
        seeds = range(first, first + count)
        calm = self._run_workers("calm", {seed: {} for seed in seeds})
        done = threading.Event()
        with ThreadPoolExecutor(1) as background:
            harming = background.submit(keep_harming, self._cluster, kinds, every_s, done)
            try:
                harmed = self._run_workers("harmed", {n: calm[n]["times_s"] for n in seeds})
            finally:
                done.set()
        self.faults += harming.result()
        say(f"faults: {dict(Counter(fault.kind for fault in self.faults))}")
        met = {n: list_touching(self.faults, f"harmed-{n}", harmed[n]) for n in seeds}
        has_network = self._cluster.has_network
        return [Twins(n, draw_episode(n, has_network), calm[n], harmed[n], met[n]) for n in seeds]

    def _assign(self, name: str, seed: int, usual_s: dict[str, float]) -> Assignment:
        episode = draw_episode(seed, self._cluster.has_network)
        path = next(self._inputs) if episode.reads_input else ""
        return Assignment(name, episode, IMAGE, path, usual_s)

    def _run_workers(self, title: str, usual_s: dict[int, dict[str, float]]) -> dict[int, Outcome]:
        """Runs an episode for each seed in `usual_s`."""
        cluster, options = self._cluster, self._options
        directory = cluster.trainer_directory = cluster.directory / f"{title}-from-{min(usual_s)}"
        directory.mkdir()
        episodes = [asdict(self._assign(f"{title}-{n}", n, usual_s[n])) for n in usual_s]
        hosts = [str(api.socket_path) for api in cluster.living.values()]
        task = {"hosts": hosts, "episodes": episodes, "uses_ray": options.ray}
        task["gap_s"] = options.start_every_ms / 1000
        (directory / "task.json").write_text(json.dumps(task))
        env = os.environ | {"PYTHONPATH": f"{OPS / 'python'}:{HERE}"}
        env |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TMPDIR": str(cluster.directory)}
        argv = [options.interpreter, "-BP", HERE / "episode_workers.py", directory]
        began = time.monotonic()
        subprocess.run(argv, env=env, stdout=subprocess.DEVNULL, check=True)
        say(f"{len(episodes)} {title} episodes took {time.monotonic() - began:.0f} s")
        return {n: json.loads((directory / f"{title}-{n}.end").read_text()) for n in usual_s}


@contextmanager
def run_trainer(options: argparse.Namespace, directory: Path, episodes: int) -> Iterator[Trainer]:
    root, inputs = add_inputs(directory, options.root_with_node, min(episodes, MOST_INPUTS))
    cluster = FaultyCluster(options.binaries, directory, options.host_mib, not options.no_network)
    with run_cluster(cluster, root, HOSTS), serve_outside():
        warm_up(cluster)
        yield Trainer(cluster, options, inputs)


def measure_episodes(options: argparse.Namespace, directory: Path) -> dict[str, float]:
    with run_trainer(options, directory, options.worker_episodes) as trainer:
        pairs = trainer.run_twins(options.worker_episodes, options.faults, options.death_every)
    return {"faults": len(trainer.faults), **count_figures(pairs)}


def measure_needless(options: argparse.Namespace, directory: Path) -> dict[str, float]:
    """Runs rounds of twins until enough of them have met nothing but a failover."""
    missing = options.failover_episodes
    pairs: list[Twins] = []
    with run_trainer(options, directory, missing * EPISODES_PER_FAILOVER) as trainer:
        for _ in range(MOST_ROUNDS):
            # No fault meets the episodes of a round's first seconds.
            count = (missing + 5) * EPISODES_PER_FAILOVER
            pairs += trainer.run_twins(count, sorted(FAILOVERS), FAILOVER_EVERY_S)
            missing = options.failover_episodes - sum(one.has_met_only_failover for one in pairs)
            if missing <= 0:
                return count_needless(pairs)
    raise BenchError(f"after {len(pairs)} episodes, {missing} more had to meet only a failover")
