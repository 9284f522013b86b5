"""Measures a microVM of 1 GiB beside full snapshots of it by QEMU, and a start beside its boot."""

import argparse
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

from hosts import Host, build_root, run_hosts
from outside import Outside

SNAPSHOTS = 3
BOOTS = 3


class Monitor:
    def __init__(self, connection: socket.socket, qemu: int) -> None:
        connection.connect(str(Path(f"/proc/{qemu}/root").readlink().with_name("monitor")))
        self.connection, self.replies = connection, map(json.loads, connection.makefile())
        self.run("qmp_capabilities")

    def run(self, command: str, *descriptors: int, **arguments: object) -> Any:
        request = json.dumps({"execute": command, "arguments": arguments}).encode()
        socket.send_fds(self.connection, [request], descriptors)
        reply = next(reply for reply in self.replies if "return" in reply or "error" in reply)
        if "error" in reply:
            raise RuntimeError(f"{command}: {reply}")
        return reply["return"]


def take_snapshot(monitor: Monitor) -> tuple[float, int, int]:
    """Returns the pause in milliseconds, and the bytes before and after zstd."""
    with open(os.memfd_create("snapshot"), "rb") as file:
        monitor.run("getfd", file.fileno(), fdname="snapshot")
        began = time.monotonic()
        monitor.run("stop")
        monitor.run("migrate", uri="fd:snapshot")
        while (state := monitor.run("query-migrate"))["status"] != "completed":
            if state["status"] == "failed":
                raise RuntimeError(state)
            time.sleep(0.003)
        monitor.run("cont")
        pause = 1000 * (time.monotonic() - began)
        file.seek(0)
        raw = file.read()
    return pause, len(raw), len(subprocess.check_output(["zstd", "-1"], input=raw))


def take_best_snapshot(qemu: int) -> list[float]:
    """It has neither the image nor the disk."""
    with socket.socket(socket.AF_UNIX) as connection:
        monitor = Monitor(connection, qemu)
        for export in monitor.run("query-block-exports"):
            monitor.run("block-export-del", id=export["id"])
        without_image = {"capability": "x-ignore-shared", "state": True}
        monitor.run("migrate-set-capabilities", capabilities=[without_image])
        monitor.run("migrate-set-parameters", **{"max-bandwidth": 1 << 40})
        snapshots = [take_snapshot(monitor) for _ in range(SNAPSHOTS)]
    return [min(values) for values in zip(*snapshots, strict=True)]


def measure_fork(host: Host) -> tuple[int, int]:
    """Returns a fork's own bytes after its first command: of the guest, and of QEMU beside that."""
    earlier = set(host.list_pids())
    host.cli("fork guest copy")
    host.exec("copy", "true")
    [qemu] = set(host.list_pids()) - earlier
    maps, own = Path(f"/proc/{qemu}/smaps").read_text(), r"\nAnonymous:\s*(\d+)"
    of_guest = sum(map(int, re.findall(rf"(?s)/memory\n.*?{own}", maps))) << 10
    host.cli("sandbox rm --forget copy")
    return of_guest, (sum(map(int, re.findall(own, maps))) << 10) - of_guest


def time_creation(host: Host, *options: str) -> float:
    began = time.monotonic()
    host.cli("sandbox create new root --isolation vm", *options)
    elapsed = time.monotonic() - began
    host.cli("sandbox rm --forget new")
    return 1000 * elapsed


def time_boots(host: Host, count: int) -> float:
    """One has happened already. Each other size of the disk takes another."""
    for number in range(1, count):
        time_creation(host, f"--disk={number}G")
    return median(map(int, re.findall(r"boot_ms=(\d+)", (host.directory / "log").read_text())))


def measure(host: Host, rounds: int) -> dict[str, float]:
    def take_turns(script: str) -> list[Any]:
        return [host.exec("guest", script)["turn"]["stats"] for _ in range(rounds)]

    host.cli("sandbox create guest root --isolation vm")
    [qemu] = host.list_pids()
    # Without a process, a checkpoint would have only files.
    host.exec("guest", "sleep 1d >/dev/null 2>&1 & sleep 1; date >/root/note")
    writes, clean = take_turns("date +%N >/root/note"), take_turns("true")
    written = median(turn["sent_bytes"] for turn in writes)
    paused = median(turn["frozen_us"] for turn in writes) / 1000
    created, (of_fork, of_qemu) = (
        median(time_creation(host) for _ in range(rounds)),
        measure_fork(host),
    )
    booted = time_boots(host, min(rounds, BOOTS))
    full_pause, raw, packed = take_best_snapshot(qemu)
    return {
        "snapshot_pause_ms": full_pause,
        "snapshot_raw_bytes": raw,
        "snapshot_bytes": packed,
        "clean_turn_bytes": max(turn["sent_bytes"] for turn in clean),
        "small_write_bytes": written,
        "small_write_bytes_ratio": written / packed,
        "small_write_pause_ms": paused,
        "small_write_pause_ratio": paused / full_pause,
        "small_write_exposed_ms": median(turn["exposed_us"] for turn in writes) / 1000,
        "fork_private_memory_bytes": of_fork,
        "fork_private_memory_ratio": of_fork / raw,
        "fork_qemu_bytes": of_qemu,
        "boot_ms": booted,
        "create_ms": created,
        "create_ratio": created / booted,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="ops/bench vm", description=__doc__)
    parser.add_argument("--binaries", type=Path, required=True, help="the programs to measure")
    parser.add_argument("--accelerator", choices=["tcg", "kvm"], default="tcg", help="default: tcg")
    parser.add_argument("--rounds", type=int, default=15, help="of turns and starts; default: 15")
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    options = parser.parse_args()
    if options.rounds < 1:
        sys.exit("error: --rounds is at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ["TIDEPOOL_VM_ACCELERATOR"] = options.accelerator
    root = build_root("lean")
    with (
        tempfile.TemporaryDirectory(prefix="tp-outside-") as directory,
        run_hosts(options.binaries, Outside(Path(directory)), 1, root) as [host],
    ):
        figures = {name: round(value, 4) for name, value in measure(host, options.rounds).items()}
    for name, value in figures.items():
        print(f"{name:28}{value}")
    if options.json:
        print(json.dumps(figures))


if __name__ == "__main__":
    main()
