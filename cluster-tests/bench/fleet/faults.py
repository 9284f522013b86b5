"""The faults that the twins meet. Each one ends by itself."""

import os
import random
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from benches.cluster import Cluster, run_all
from benches.machine import BenchError, run, say
from launcher import wait_until

# A host loses its sandboxes within this time.
OUTAGE_S = 8
# A store node loses its leadership within this time.
STOP_S = 2.5
# Hosts freeze their sandboxes for longer than the graders' own time limits.
STORE_OUTAGE_S = 16
# It is longer than the slack of most time limits.
NO_ROOM_S = 16
# A slow store works for a moment after each pause. No pause lasts as long as a lease.
SLOW_STORE_S, STORE_PAUSES_S, STORE_WORK_S = 14, [0.4, 1, 2], 0.04
CLEANUP_S = 45
HOGS = 3
NEIGHBOURS = 6
HOST_DISK = "16G"
DEBIAN_12 = "--without-shortcut=write-tracking,shared-contents"
# It is less than a host keeps for itself.
FREE_ON_FULL_DISK = 400 << 20


@dataclass(frozen=True)
class Fault:
    kind: str
    host: str | None
    """None if it has hit all hosts."""
    episodes: frozenset[str]
    """The episodes that had a sandbox on that host at the start."""
    began: float
    ended: float


class FaultyCluster(Cluster):
    """Each host has a disk of its own, so that one of the disks can fill."""

    def __init__(self, binaries: Path, directory: Path, host_mib: int, has_network: bool) -> None:
        options = [f"--total-memory={host_mib}MiB", DEBIAN_12, "--image-fetch=used"]
        super().__init__(binaries, directory, options, has_network)
        self.fetches_whole_images = False
        self.host_mib = host_mib
        self.trainer_directory = directory

    def add_host(self) -> None:
        state = self.directory / self.name_next_host() / "state"
        state.mkdir(parents=True)
        run("mkfs.ext4", "-q", "-m0", "-O^has_journal", state.with_name("disk"), HOST_DISK)
        run("mount", "-o", "loop,noinit_itable", state.with_name("disk"), state)
        super().add_host()

    def wait_until_empty(self) -> None:
        """A killed daemon can leave a directory behind, which must not cost a run its figures."""
        try:
            wait_until("no instance is left", self._remove_sandboxes, CLEANUP_S)
        except TimeoutError:
            say(f"warning: the hosts have left {list(map(str, self.list_instance_directories()))}")


def kill_host(cluster: Cluster, host: str) -> None:
    cluster.kill_hosts([host])
    time.sleep(OUTAGE_S)
    cluster.start_host(host)


def kill_host_without_room(cluster: Cluster, host: str) -> None:
    """Drains the other hosts before the dead host's lease ends, so that its sandboxes wait."""

    def set_state(name: str, state: str) -> None:
        cluster.ask(lambda api: api.call("POST", f"hosts/{name}/state", {"state": state}))

    cluster.kill_hosts([host])
    with ExitStack() as drains:
        for name in cluster.living:
            drains.callback(set_state, name, "active")
            set_state(name, "draining")
        time.sleep(NO_ROOM_S)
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


def press_memory(cluster: FaultyCluster, host: str) -> None:
    """Lets sandboxes outgrow a host together."""
    host_mib = cluster.host_mib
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


def move_sandboxes(cluster: Cluster, host: str) -> None:
    others = [name for name in cluster.living if name != host]

    def move(sandbox: str) -> None:
        # Its episode may end meanwhile.
        with suppress(BenchError, OSError, HTTPException):
            request = {"host": random.choice(others)}
            cluster.living[host].call("POST", f"sandboxes/{sandbox}/move", request)

    run_all(move, [own["id"] for own in cluster.list_sandboxes() if own.get("host") == host])


def restart_daemon(cluster: Cluster, host: str) -> None:
    """Kills only the daemon, whose sandboxes run on."""
    pid = cluster.living[host].pid
    cluster.living = {name: api for name, api in cluster.living.items() if name != host}
    os.kill(pid, signal.SIGKILL)
    wait_until("the daemon has ended", lambda: not any(Path(f"/proc/{pid}/fd").glob("*")))
    cluster.start_host(host)


def stop_majority(cluster: Cluster, _host: str) -> None:
    first, second = random.sample(cluster.store_pids, 2)
    with keep_stopped(first):
        stop_process(second, STORE_OUTAGE_S)


def slow_store(cluster: Cluster, _host: str) -> None:
    pause_s, end = random.choice(STORE_PAUSES_S), time.monotonic() + SLOW_STORE_S
    while time.monotonic() < end:
        with ExitStack() as stopped:
            for pid in cluster.store_pids:
                stopped.enter_context(keep_stopped(pid))
            time.sleep(pause_s)
        time.sleep(STORE_WORK_S)


def fail_image(cluster: Cluster, host: str) -> None:
    """Kills the servers of the host's image, which work in the image's directory."""
    images = cluster.directory / host / "state/fs/images"
    servers = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(images):
                servers.append(int(process.name))
    if not servers:
        say(f"{host} has no server of an image to kill")
    for pid in servers:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    time.sleep(OUTAGE_S)


def fill_disk(cluster: Cluster, host: str) -> None:
    filler = cluster.directory / host / "state/filler"
    free = shutil.disk_usage(filler.parent).free
    try:
        run("fallocate", "--length", str(free - FREE_ON_FULL_DISK), filler)
        time.sleep(OUTAGE_S)
    finally:
        filler.unlink(missing_ok=True)


def run_neighbours(cluster: Cluster, host: str) -> None:
    """All hosts share the machine's CPUs, so this fault hits them all."""

    def compute(name: str) -> None:
        with suppress(BenchError):
            cluster.create(name, host=host, network=False)
            cluster.exec(name, f"while ((SECONDS < {OUTAGE_S})); do :; done")
        cluster.remove(name)

    run_all(compute, [f"neighbour-{time.monotonic_ns()}-{n}" for n in range(NEIGHBOURS)])


def kill_trainer(cluster: FaultyCluster, _host: str) -> None:
    for worker in list(cluster.trainer_directory.glob("*.worker")):
        worker.unlink()
        # A worker that has ended may have left its pid to another program.
        with suppress(OSError):
            program = Path(f"/proc/{worker.stem}/cmdline").read_bytes()
            if program.startswith(b"ray::") or bytes(cluster.trainer_directory) in program:
                os.kill(int(worker.stem), signal.SIGKILL)


OF_ONE_HOST: dict[str, Callable[[FaultyCluster, str], None]] = {
    "dead": kill_host,
    "hung": hang_host,
    "cut_off": cut_off_host,
    "pressure": press_memory,
    "move": move_sandboxes,
    "restart": restart_daemon,
    "full_disk": fill_disk,
    "failed_image": fail_image,
}
KINDS = OF_ONE_HOST | {
    "no_room": kill_host_without_room,
    "leader": change_leaders,
    "slow_store": slow_store,
    "no_majority": stop_majority,
    "neighbours": run_neighbours,
    "killed_trainer": kill_trainer,
}
FAILOVERS = frozenset(["dead", "hung", "cut_off"])


def strike(cluster: FaultyCluster, kind: str) -> Fault | None:
    """Hits the host of a random sandbox. Does nothing while no sandbox runs."""
    listed = [own for own in cluster.list_sandboxes() if own.get("host") in cluster.living]
    if not listed:
        return None
    host = random.choice(listed)["host"]
    episodes = frozenset(own["name"].partition(".")[0] for own in listed if own["host"] == host)
    began = time.time()
    KINDS[kind](cluster, host)
    return Fault(kind, host if kind in OF_ONE_HOST else None, episodes, began, time.time())
