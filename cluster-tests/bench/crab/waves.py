"""Runs many tasks at once, on one host or on a cluster that loses a host."""

import itertools
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from benches.api import Api
from benches.cluster import Cluster, run_all, run_cluster
from benches.daemons import run_host
from benches.machine import say
from launcher import wait_until
from outside import Handler, Outside
from runs import IMAGE, Hosts, Run
from workload import Task

T = TypeVar("T")

# Sandboxes are prepared and judged so many at a time, outside the measured time.
AT_ONCE = 4


class OneHost:
    def __init__(self, api: Api) -> None:
        self.api = api

    def ask(self, request: Callable[[Api], T]) -> T:
        return request(self.api)


class Bench:
    def __init__(self, binaries: Path, directory: Path, root: Path, tasks: list[Task]) -> None:
        self.binaries, self.directory, self.root, self.tasks = binaries, directory, root, tasks
        self.latency_scale = 1.0
        self._runs: dict[str, Run] = {}
        self._numbers = itertools.count()
        Outside(directory).routes["model"] = self._serve_model

    def _serve_model(self, handler: Handler, body: bytes) -> None:
        self._runs[handler.path.split("/")[2]].serve_model(handler, body)

    @contextmanager
    def open_host(self) -> Iterator[OneHost]:
        place = self.directory / f"host-{next(self._numbers)}"
        with run_host(self.binaries, place, "--registries=none") as api:
            api.import_image(IMAGE, self.root)
            images = [file.parent for file in place.glob("state/images/*/image.erofs")]
            wait_until("it has the image", lambda: all((at / "complete").exists() for at in images))
            yield OneHost(api)

    def plan_runs(self, hosts: Hosts, strategies: Sequence[str], count: int) -> list[Run]:
        """Goes round the tasks. The copies of a task differ only in the moment of their crash."""
        copies = ((c, t, s) for c in itertools.count() for t in self.tasks for s in strategies)
        runs = []
        for copy, task, strategy in itertools.islice(copies, count):
            crash = None if strategy == "fault_free" else task.choose_crash(copy)
            latencies = task.list_latencies(self.latency_scale)
            runs.append(Run(hosts, f"run-{next(self._numbers)}", task, strategy, latencies, crash))
        self._runs |= {run.name: run for run in runs}
        return runs

    def run_wave(self, runs: list[Run], on_start: Callable[[], object] = lambda: None) -> None:
        """Starts all runs within one mean latency of the model."""
        run_all(Run.prepare, runs, AT_ONCE)
        gap_s = statistics.mean(runs[0].latencies) / len(runs)

        def work(number: int) -> None:
            time.sleep(number * gap_s)
            runs[number].work()

        on_start()
        run_all(work, range(len(runs)), len(runs))
        run_all(Run.judge, runs, AT_ONCE)
        names = " ".join(dict.fromkeys(run.strategy for run in runs))
        say(f"{names}: {sum(run.is_correct for run in runs)} of {len(runs)} tasks are correct")

    def lose_host(self, count: int) -> list[Run]:
        """Runs all tasks on one of three hosts, which dies halfway through the shortest task."""
        place = self.directory / "cluster"
        place.mkdir()
        cluster = Cluster(self.binaries, place, [], has_network=False)
        with run_cluster(cluster, self.root, 3):
            doomed = next(iter(cluster.living))
            runs = self.plan_runs(cluster, ["tidepool"], count)
            for run in runs:
                run.crash = None
                run.options["host"] = doomed

            def kill_host() -> None:
                cluster.kill_hosts([doomed])
                for run in runs:
                    run.note_crash()

            killer = threading.Timer(min(sum(run.latencies) for run in runs) / 2, kill_host)
            self.run_wave(runs, killer.start)
        return runs
