"""The workload under plain runc, which the checkpoints of Tidepool are compared with.

runc has its default configuration. It writes its images to the benchmark's disk without a sync,
and restores them from the page cache.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benches.machine import BenchError, now_ms, run
from launcher import wait_until
from workload import BINARY, Heap


class Container:
    def __init__(self, directory: Path, root: Path, *argv: str) -> None:
        self.bundle = directory / f"runc-{argv[0]}"
        self.images = self.bundle / "images"
        self.name = f"tp-bench-{os.getpid()}-{argv[0]}"
        self.runc = ["runc", "--root", str(self.bundle / "state")]
        shutil.copytree(root, self.bundle / "rootfs")
        run("runc", "spec", "--bundle", self.bundle)
        config = json.loads((self.bundle / "config.json").read_text())
        config["process"] |= {"terminal": False, "args": [BINARY, *argv]}
        config["linux"]["cgroupsPath"] = f"/{self.name}"
        (self.bundle / "config.json").write_text(json.dumps(config))

    def time_runc(self, *argv: str | Path) -> float:
        # A detached container inherits the streams, so none of them can be a pipe.
        log, null = self.bundle / "log", subprocess.DEVNULL
        command = [*self.runc, "--log", str(log), *map(str, argv), self.name]
        began = now_ms()
        code = subprocess.call(command, stdin=null, stdout=null, stderr=null)
        took = now_ms() - began
        if code != 0:
            raise BenchError(f"runc {argv[0]} ended with {code}: {log.read_text()[-1000:]}")
        return took

    def time_run(self) -> float:
        return self.time_runc("run", "--bundle", self.bundle)

    def time_checkpoint(self) -> float:
        self.remove_images()
        return self.time_runc("checkpoint", "--leave-running", "--image-path", self.images)

    def time_restore(self) -> float:
        """Replaces the container with its last checkpoint."""
        self.remove()
        places = ["--bundle", str(self.bundle), "--image-path", str(self.images)]
        took = self.time_runc("restore", "--detach", *places)
        # runc restores into a new network, whose loopback is down.
        pid = json.loads(run(*self.runc, "state", self.name))["pid"]
        run("nsenter", "--net", f"--target={pid}", "ip", "link", "set", "lo", "up")
        self.ask("count")
        return took

    def ask(self, request: str) -> float:
        """Returns the milliseconds that the server took, without the start of runc."""
        return int(run(*self.runc, "exec", self.name, BINARY, "ask", request).split()[1]) / 1000

    def responds(self) -> bool:
        try:
            self.ask("count")
        except BenchError:
            return False
        return True

    def remove_images(self) -> None:
        """Also keeps the disk from writing them while Tidepool is measured."""
        shutil.rmtree(self.images, ignore_errors=True)

    def remove(self) -> None:
        run(*self.runc, "delete", "--force", self.name)


@contextmanager
def run_container(directory: Path, root: Path, heap: Heap) -> Iterator[Container]:
    container = Container(directory, root, "serve", str(heap.pages))
    try:
        container.time_runc("run", "--detach", "--bundle", container.bundle)
        wait_until("the workload under runc responds", container.responds)
        yield container
    finally:
        container.remove()
