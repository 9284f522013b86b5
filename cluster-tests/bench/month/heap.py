"""Measures the memory that daemons keep for episodes that are gone."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benches.machine import run, say
from launcher import wait_until
from sites import IMAGE, Site, run_episode

DAEMONS = ("store", "front", "worker")
AT_ONCE = 4
# The two bounded caches of a store node that grow and shrink by megabytes.
CACHE_LINE = re.compile(r"\b(raft_logs|recent_links)=(\d+)")


def read_heap(site: Site, daemon: str) -> tuple[int, int]:
    """Returns the number of the last reading, and its bytes outside the caches."""
    number, size = (site.directory / f"{daemon}.heap").read_text().split()
    log = (site.directory / "store.log").read_text() if daemon == "store" else ""
    caches = dict(CACHE_LINE.findall(log))
    return int(number), int(size) - sum(map(int, caches.values()))


def read_resting_heaps(site: Site, rest_s: int) -> dict[str, int]:
    """The least reading counts, since a daemon also holds memory for a while."""
    seen: dict[str, dict[int, int]] = {daemon: {} for daemon in DAEMONS}

    def has_enough() -> bool:
        for daemon, readings in seen.items():
            readings.update([read_heap(site, daemon)])
        return all(len(readings) > rest_s for readings in seen.values())

    wait_until("each daemon has reported its heap", has_enough)
    return {daemon: min(readings.values()) for daemon, readings in seen.items()}


def run_episodes(site: Site, prefix: str, count: int) -> None:
    def run_one(number: int) -> None:
        run_episode(site.hosts["front"], f"{prefix}-{number}", host="worker")

    with ThreadPoolExecutor(AT_ONCE) as pool:
        list(pool.map(run_one, range(count)))


def measure_heaps(site: Site, root: Path, episodes: int, rest_s: int) -> dict[str, float]:
    site.heap_library = site.directory / "heap.so"
    source = Path(__file__).with_name("heap.c")
    run("clang", "-O2", "-shared", "-fPIC", "-o", site.heap_library, source)
    site.start_store()
    site.add_host("front", "--no-sandboxes").import_image(IMAGE, root)
    site.add_host("worker", "--spot=none")
    say(f"running {episodes} episodes, after a fifth as many that fill the caches")
    run_episodes(site, "first", episodes // 5 + 1)
    before = read_resting_heaps(site, rest_s)
    run_episodes(site, "episode", episodes)
    after = read_resting_heaps(site, rest_s)
    grown = {daemon: (after[daemon] - before[daemon]) / episodes for daemon in DAEMONS}
    figures = {f"{daemon}_bytes_per_episode": size for daemon, size in grown.items()}
    return {"bytes_per_removed_episode": max(grown.values()), **figures}
