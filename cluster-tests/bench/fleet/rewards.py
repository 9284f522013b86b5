"""The part `rewards`: graded episodes, while hosts die without notice and are replaced.

A script solves each episode, so every reward but 1 is wrong. Each episode also runs in a plain
container, which dies with the host on which the episode's sandbox began.
"""

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benches.cluster import Cluster, run_all
from benches.machine import BenchError, run, say

AT_ONCE = 24
# A server counts its requests in memory. Each action asks it, and appends the number to a file.
SERVER = "n=0; while read -r <&3; do echo $((++n)) >&4; done"
START = f"mkfifo in out; ({SERVER}) 3<>in 4<>out >/dev/null 2>&1 &"
ACTION = "echo 1<>in; read -r -t 20 n <>out; echo -n $n >>answer"
GRADE = f"{ACTION}; cat answer"
STEPS, SOLUTION = [START, ACTION, ACTION, GRADE], "123"


class PlainContainers:
    """Containers of runc on one read-only root. Each belongs to a host."""

    def __init__(self, directory: Path, root: Path) -> None:
        self._directory, self._runc = directory, ["runc", f"--root={directory}/state"]
        self._hosts: dict[str, str] = {}
        directory.mkdir()
        run("cp", "--archive", root, directory / "rootfs")
        run("runc", "spec", "--bundle", directory)
        config = json.loads((directory / "config.json").read_text())
        config["process"] |= {"terminal": False, "args": ["sleep", "infinity"]}
        config["mounts"].append({"destination": "/root", "type": "tmpfs", "source": "tmpfs"})
        (directory / "config.json").write_text(json.dumps(config))

    def create(self, name: str, host: str) -> None:
        self._hosts[name] = host
        argv = [*self._runc, "run", "--detach", f"--bundle={self._directory}", name]
        # A detached container inherits the streams, so none of them can be a pipe.
        null = subprocess.DEVNULL
        subprocess.run(argv, stdin=null, stdout=null, stderr=null, check=True)

    def exec(self, name: str, script: str) -> str:
        return run(*self._runc, "exec", name, "bash", "-ec", script).strip()

    def kill_host(self, host: str) -> None:
        for name in [name for name, at in self._hosts.copy().items() if at == host]:
            subprocess.run([*self._runc, "kill", name, "KILL"], capture_output=True)

    def remove(self, name: str) -> None:
        self._hosts.pop(name, None)
        run(*self._runc, "delete", "--force", name)


def try_step(execute: Callable[[str, str], str], name: str, step: str) -> str:
    try:
        return execute(name, f"cd /root; {step}")
    except BenchError as error:
        return f"failed: {error}"


def run_episode(
    cluster: Cluster, plain: PlainContainers, name: str, step_s: float
) -> tuple[bool, bool]:
    """Returns the rewards of the sandbox and of the plain container."""
    cluster.create(name)
    try:
        plain.create(name, cluster.show(name).get("host", ""))
        for step in STEPS:
            # The model thinks.
            time.sleep(step_s)
            plain_answer = try_step(plain.exec, name, step)
            answer = try_step(cluster.exec, name, step)
    finally:
        plain.remove(name)
        cluster.remove(name)
    if answer != SOLUTION:
        say(f"{name} has the wrong answer {answer!r}")
    return answer == SOLUTION, plain_answer == SOLUTION


def keep_killing(
    cluster: Cluster, plain: PlainContainers, every_s: float, done: threading.Event
) -> int:
    """Replaces the oldest host again and again. Returns the number of deaths."""
    deaths, began = 0, time.monotonic()
    while not done.wait(began + (deaths + 1) * every_s - time.monotonic()):
        oldest = next(iter(cluster.living))
        cluster.kill_hosts([oldest])
        plain.kill_host(oldest)
        deaths += 1
        cluster.add_host()
    return deaths


def measure_rewards(
    cluster: Cluster, root: Path, episodes: int, death_every_s: float
) -> dict[str, float]:
    plain, done = PlainContainers(cluster.directory / "plain", root), threading.Event()
    # runc names the cgroups after the containers.
    names = [f"episode-{os.getpid()}-{number}" for number in range(episodes)]
    step_s = death_every_s / 20
    with ThreadPoolExecutor(1) as background:
        deaths = background.submit(keep_killing, cluster, plain, death_every_s, done)
        try:
            rewards = run_all(
                lambda name: run_episode(cluster, plain, name, step_s), names, AT_ONCE
            )
        finally:
            done.set()
    return {
        "episodes": episodes,
        "host_deaths": deaths.result(),
        "wrong_rewards": sum(not reward for reward, _ in rewards),
        "plain_wrong_rewards": sum(not reward for _, reward in rewards),
    }
