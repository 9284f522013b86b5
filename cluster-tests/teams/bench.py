"""Measures what sleeping sandboxes cost a host, and a wake beside a restore."""

import argparse
import http.client
import json
import re
import signal
import socket
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from hosts import Host, build_root, run_hosts
from launcher import wait_until
from outside import Outside


def time_request(host: Host, method: str, path: str) -> float:
    """Returns milliseconds."""
    with closing(http.client.HTTPConnection("host")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(host.socket))
        began, body = time.monotonic(), "{}" if method == "POST" else None
        connection.request(
            method, f"/v1/sandboxes/{path}", body, {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        text = response.read().decode()
        if response.status != 200:
            raise RuntimeError(f"{path}: {text}")
        return 1000 * (time.monotonic() - began)


def add_sleeper(host: Host, number: int) -> None:
    host.cli(f"sandbox create s{number} root")
    host.exec(f"s{number}", "date >/root/note; sleep 1d >/dev/null 2>&1 &")
    host.cli(f"sandbox sleep s{number}")


def count_costs(host: Host) -> dict[str, int]:
    """Counts the daemon's children, and all that has the id of a sandbox in a path."""
    ids, processes = {sandbox["id"] for sandbox in host.cli("sandbox list")}, 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, UnicodeError):
            text = "".join((process / name).read_text() for name in ["status", "cgroup", "cmdline"])
            # It has ended, and waits for this machine's init.
            if "(zombie)" in text and "PPid:\t1\n" in text:
                continue
            is_child = f"PPid:\t{host.daemon.pid}\n" in text
            processes += is_child or not ids.isdisjoint(re.findall("[0-9a-f]{32}", text))
    status = Path(f"/proc/{host.daemon.pid}/status").read_text()
    return {
        "sleeper_processes": processes,
        "sleeper_mounts": Path("/proc/mounts").read_text().count(f" {host.state}"),
        "sleeper_daemon_bytes": int(re.findall(r"RssAnon:\s*(\d+)", status)[0]) << 10,
    }


def measure(host: Host, sleepers: int, rounds: int) -> dict[str, float]:
    # The first one mounts the image.
    add_sleeper(host, 0)
    before = count_costs(host)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda number: add_sleeper(host, number), range(1, sleepers + 1)))
    wakes, restores, read = [], [], "s0/files/content?path=/root/note"
    for _ in range(rounds):
        wakes.append(time_request(host, "GET", read))
        host.cli("sandbox sleep s0")
        time_request(host, "POST", "s0/stop")
        restores.append(time_request(host, "POST", "s0/restore") + time_request(host, "GET", read))
        host.cli("sandbox sleep s0")
    sandboxes = host.state / "sandboxes"
    wait_until("no spare container waits", lambda: not any(sandboxes.iterdir()))
    wake, restore = statistics.median(wakes), statistics.median(restores)
    return {
        "sleepers": sleepers,
        **{name: count - before[name] for name, count in count_costs(host).items()},
        "wake_ms": round(wake, 1),
        "wake_restore_ms": round(restore, 1),
        "wake_ratio": round(wake / restore, 3),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="ops/bench sleep", description=__doc__)
    parser.add_argument("--binaries", type=Path, required=True, help="the programs to measure")
    parser.add_argument("--sleepers", type=int, default=1000, help="default: 1000")
    parser.add_argument("--rounds", type=int, default=31, help="pairs of timed starts; default: 31")
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    options = parser.parse_args()
    if options.rounds < 1:
        sys.exit("error: --rounds is at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = build_root("lean")
    with (
        tempfile.TemporaryDirectory(prefix="tp-outside-") as directory,
        run_hosts(options.binaries, Outside(Path(directory)), 1, root) as [host],
    ):
        figures = measure(host, options.sleepers, options.rounds)
    for name, value in figures.items():
        print(f"{name:28}{value}")
    if options.json:
        print(json.dumps(figures))


if __name__ == "__main__":
    main()
