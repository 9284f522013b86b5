"""Counts what a cluster makes an episode wait for: syncs in a row, and reads of the store."""

import re
import statistics
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from benches.api import Api
from benches.machine import now_ms, run
from stages import IMAGE, Stage, list_names, run_together

WRITERS = 8
TEAMS = {"free": [], "limited": ["--sandboxes=1000"]}
# The requests with which a host finds a sandbox. Its others go on without any command.
LOOKUP = re.compile(r'request\W+(Assignment|Sandbox|SandboxByName|TurnByNumber|Manifest)"')
TRACE = {"RUST_LOG": "info,tidepool_store_client::routing::dispatch=trace", "NO_COLOR": "1"}


def time_ms(work: Callable[[], object]) -> float:
    began = now_ms()
    work()
    return now_ms() - began


def start_slow_cluster(stage: Stage, sync_ms: int) -> list[Api]:
    stage.start_store(3, sync_ms)
    hosts = [stage.add_host(name) for name in ("host-0", "host-1")]
    stage.wait_for_copies(3)
    for number, api in enumerate(hosts):
        api.create("warm", IMAGE, host=f"host-{number}")
        api.forget("warm")
    return hosts


@contextmanager
def keep_store_busy(api: Api, host: str) -> Iterator[None]:
    boxes = list_names("busy", WRITERS)
    run_together(lambda box: api.create(box, IMAGE, host=host), boxes)
    done = threading.Event()

    def keep_writing(box: str) -> None:
        while not done.is_set():
            api.exec(box, "sh", "-c", "head -c 9000 /dev/urandom >/file")

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(keep_writing, box) for box in boxes]
        try:
            yield
        finally:
            done.set()
    for writer in writers:
        writer.result()


def count_creation_syncs(hosts: list[Api], sync_ms: int, rounds: int) -> float:
    def time_creation(box: str) -> float:
        return time_ms(lambda: hosts[0].create(box, IMAGE, host="host-0"))

    with keep_store_busy(hosts[1], "host-1"):
        return statistics.median(map(time_creation, list_names("new", 2 * rounds + 1))) / sync_ms


def measure_quota(stage: Stage, hosts: list[Api], count: int, rounds: int) -> dict[str, float]:
    cli = [f"{stage.binaries}/tidepool", f"--socket={hosts[0].socket_path}"]
    for team, quota in TEAMS.items():
        run(*cli, "team", "create", team, "--image=*", *quota)

    def run_burst(team: str) -> None:
        def create(number: int) -> None:
            place = number % len(hosts)
            ids[number] = hosts[place].create(f"{team}~box-{number}", IMAGE, host=f"host-{place}")

        ids: dict[int, str] = {}
        run_together(create, range(count))
        run_together(lambda number: hosts[number % len(hosts)].forget(ids[number]), ids)

    def time_burst(team: str) -> float:
        return time_ms(lambda: run_burst(team))

    times = [list(map(time_burst, TEAMS)) for _ in range(rounds)]
    free_ms, limited_ms = (statistics.median(column) for column in zip(*times, strict=True))
    return {"quota_ratio": limited_ms / free_ms, "free_burst_ms": free_ms}


def count_silent_reads(stage: Stage, silence_s: int) -> dict[str, float]:
    stage.start_store(1)
    stage.add_host("holder").create("box", IMAGE)
    entry = stage.add_host("entry", env=TRACE)

    def count_lookups(*argv: str) -> int:
        log = stage.directory / "entry" / "log"
        before = len(LOOKUP.findall(log.read_text()))
        entry.exec("box", *argv)
        return len(LOOKUP.findall(log.read_text())) - before

    first = count_lookups("true")
    silent = count_lookups("sleep", str(silence_s))
    return {"silent_command_reads": silent, "first_command_reads": first}
