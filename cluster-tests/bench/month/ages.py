"""Compares an old and a young cluster: the bytes of an idle host, and the costs of requests."""

import itertools
import statistics
import time
from collections.abc import Callable

from benches.machine import say
from counters import ReceivedBytes, read_cpu_s
from sites import IMAGE, Site, run_episode

ROUNDS = 3
SPOT = "--spot=none"
NUMBERS = itertools.count()


class Requests:
    """The requests of one cluster. Each method of a request makes it once."""

    def __init__(self, site: Site, settle_s: float) -> None:
        self.site, self._settle_s = site, settle_s
        self._front = site.hosts["front"]
        self._removed_images = itertools.count()
        new = {"templateID": IMAGE, "allow_internet_access": False}
        parent = site.ask_gateway("front", "POST", "/sandboxes", new)["sandboxID"]
        path = f"/sandboxes/{parent}/snapshots"
        self._snapshot = site.ask_gateway("front", "POST", path, {"name": "ready"})["snapshotID"]
        site.ask_gateway("front", "DELETE", f"/sandboxes/{parent}")
        # The daemon of a new host ends with its measurement, so its time is noted before.
        self.ended_cpu_s = 0.0

    def episode(self) -> None:
        run_episode(self._front, f"episode-{next(NUMBERS)}", host="spot")

    def e2b_creation(self) -> None:
        """Names the snapshot by its id and by its name in turn."""
        new = {"templateID": "ready" if next(NUMBERS) % 2 else self._snapshot}
        made = self.site.ask_gateway("front", "POST", "/sandboxes", new)["sandboxID"]
        self.site.ask_gateway("front", "DELETE", f"/sandboxes/{made}")

    def status(self) -> None:
        self._front.call("GET", "status")

    def image_rm(self) -> None:
        self._front.call("DELETE", f"images/task-{next(self._removed_images)}")

    def host_start(self) -> None:
        with self.site.run_host(f"new-{next(NUMBERS)}", SPOT) as api:
            # Work that a start leaves to the background counts too.
            time.sleep(self._settle_s)
            self.ended_cpu_s += read_cpu_s([api.pid])

    def measure_ms(self, request: Callable[["Requests"], None], count: int) -> float:
        before = read_cpu_s(self.site.list_pids()) + self.ended_cpu_s
        for _ in range(count):
            request(self)
        return (read_cpu_s(self.site.list_pids()) + self.ended_cpu_s - before) * 1000 / count


def measure_idle(young: Site, old: Site, idle_s: float) -> dict[str, float]:
    """The time begins when both hosts are ready, so it includes all that their start has left."""
    counters = [ReceivedBytes(site.add_host("spot", SPOT).pid) for site in (young, old)]
    time.sleep(idle_s)
    of_young, of_old = (counter.read() / idle_s for counter in counters)
    return {
        "idle_bytes_ratio": of_old / of_young,
        "idle_young_bytes_per_s": of_young,
        "idle_old_bytes_per_s": of_old,
    }


def measure_requests(young: Site, old: Site, count: int, idle_s: float) -> dict[str, float]:
    both = [Requests(site, idle_s / 10) for site in (young, old)]
    counts = {
        Requests.episode: count,
        Requests.e2b_creation: count,
        Requests.status: 10 * count,
        Requests.image_rm: 2 * count,
        Requests.host_start: 1,
    }
    figures: dict[str, float] = {}
    for request, times in counts.items():
        name = request.__name__
        say(f"measuring: {name}")
        for requests in both:
            request(requests)
        rounds = [[requests.measure_ms(request, times) for requests in both] for _ in range(ROUNDS)]
        young_ms, old_ms = (statistics.median(column) for column in zip(*rounds, strict=True))
        figures |= {f"{name}_young_cpu_ms": young_ms, f"{name}_old_cpu_ms": old_ms}
        figures[f"{name}_ratio"] = old_ms / young_ms
    worst = max(value for name, value in figures.items() if name.endswith("_ratio"))
    return {"worst_request_ratio": worst, **figures}
