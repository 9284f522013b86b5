"""Measures whether a write leaves twice when its host dies, and what rules cost beside NAT."""

import argparse
import json
import random
import signal
import statistics
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from typing import Any

from hosts import Host, build_root, run_hosts, wait_until_whole
from outside import Outside
from packages import publish_wheels
from tasks import TaskBench, install_sdks

URL = "https://api.good.test"
# The server's cue for each kill, and the longest random delay after it, in seconds.
STEPS = {
    "delivered": ("received /echo/after", 0.0),
    "arrived": ("received {path}", 0.0),
    "connected": ("connected", 0.0),
    "around the intent": ("connected", 0.02),
    "answered": ("answered {path}", 0.0),
    "around the response": ("answered {path}", 0.02),
    "around the turn": ("answered /echo/after", 0.05),
}
WRITERS = [
    'python3 -c \'import http.client as h; c = h.HTTPSConnection("api.good.test"); '
    'c.request("POST", "{path}", "pay"); r = c.getresponse(); r.read(); print(r.status); '
    'c.request("GET", "/echo/after"); c.getresponse()\'',
    f"curl -so /dev/null -w %{{http_code}} -d pay {URL}{{path}}; "
    f"curl -so /dev/null {URL}/echo/after",
]


def kill_at_step(
    hosts: list[Host], outside: Outside, number: int, step: str, mode: str
) -> Counter[str]:
    """Kills the host of one write. The host that the client asks runs the command again."""
    victim, asked = hosts[number % 3], hosts[(number + 1) % 3]
    name, path = f"{mode}-{number}", f"/pay/{mode}/{number}"
    durability = ("committed", "journaled")[number // 2 % 2]
    victim.cli(f"sandbox create {name} root --writes {mode} --durability {durability}")
    cue, delay = STEPS[step]
    kill = threading.Timer(random.uniform(0, delay), victim.kill_machine)

    def begin_kill() -> None:
        kill.start()
        if not delay:
            kill.join()

    outside.cues[cue.format(path=path)] = begin_kill
    result = asked.exec(name, WRITERS[number % 2].replace("{path}", path))
    kill.join()
    # The result may have come before the kill. This waits for the recovery.
    asked.exec(name, "true")
    arrivals = len(outside.list_writes(path))
    states = [write["state"] for write in asked.cli(f"write list {name}")]
    is_unknown = "unknown" in states and "is unknown" in str(result["turn"].get("egress"))
    is_answered = "answered" in states and result["text"] == "201" and arrivals > 0
    asked.cli(f"sandbox rm --forget {name}")
    victim.revive()
    wait_until_whole(hosts)
    print(f"{name}, {step}: arrived {arrivals}, ledger {states}", file=sys.stderr)
    return Counter(
        doubled=max(arrivals - 1, 0),
        unknown=int(is_unknown),
        unreported=int(not is_unknown and not is_answered),
    )


def measure_kills(hosts: list[Host], outside: Outside, kills: int) -> dict[str, float]:
    def count(mode: str, rounds: int) -> Counter[str]:
        steps = (list(STEPS) * rounds)[:rounds]
        results = (kill_at_step(hosts, outside, *numbered, mode) for numbered in enumerate(steps))
        return sum(results, Counter())

    controls = max(kills // 10, 1)
    with_ledger, without = count("once", kills), count("allow", controls)
    return {
        "kills": kills,
        "doubled_writes": with_ledger["doubled"],
        "unreported_writes": with_ledger["unreported"],
        "unknown_share": with_ledger["unknown"] / kills,
        "kills_without_ledger": controls,
        "doubled_without_ledger": without["doubled"],
    }


def measure_costs(host: Host, outside: Outside, rounds: int, mib: int) -> dict[str, float]:
    with (outside.files / "large").open("wb") as file:
        file.truncate(mib << 20)
    host.cli("sandbox create rules root --allow api.good.test")
    host.cli("sandbox create opened root --allow api.good.test --writes once")
    host.cli("sandbox create nat root --network -e CURL_CA_BUNDLE=/ca.pem -e PIP_CERT=/ca.pem")
    # As for a public server, its programs load all public roots.
    roots = f"cat /etc/ssl/certs/ca-certificates.crt; echo '{outside.root_certificate.read_text()}'"
    host.exec("nat", f"({roots}) >/ca.pem")

    def time_ms(sandbox: str, script: str) -> float:
        timed = f"t=$(date +%s%N); {script} >/log 2>&1 || cat /log; echo $(($(date +%s%N) - t))"
        return int(host.exec(sandbox, timed)["text"]) / 1e6

    figures = {}
    for name, sandbox, script in [
        ("download", "rules", f"curl -fsSo /dev/null {URL}/large"),
        ("http_download", "rules", "curl -fsSo /dev/null http://api.good.test/large"),
        ("opened_download", "opened", f"curl -fsSo /dev/null {URL}/large"),
        ("install", "opened", publish_wheels(outside.files, 50)),
    ]:
        # The first pair warms the caches.
        pairs = [(time_ms(sandbox, script), time_ms("nat", script)) for _ in range(rounds + 1)][1:]
        figures[f"{name}_ratio"] = round(statistics.median(own / nat for own, nat in pairs), 3)
        figures[f"{name}_nat_ms"] = round(statistics.median(nat for _, nat in pairs))
    host.remove_sandboxes()
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(prog="ops/bench egress", description=__doc__)
    parser.add_argument("--binaries", type=Path, required=True, help="the programs to measure")
    parser.add_argument("--kills", type=int, default=200, help="hosts to kill; default: 200")
    parser.add_argument("--tasks", type=int, default=200, help="tasks of SDKs; default: 200")
    parser.add_argument("--rounds", type=int, default=7, help="pairs of timed runs; default: 7")
    parser.add_argument("--mib", type=int, default=512, help="size of the download; default: 512")
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    timed_root = build_root("clients") if options.rounds > 0 else ""
    # The first writer needs only Python.
    killed_root = build_root("tasks" if options.kills > 1 or options.tasks else "lean")
    sdks = install_sdks() if options.tasks > 0 else None
    figures: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="tp-outside-") as directory:
        outside = Outside(Path(directory))
        if options.rounds > 0:
            with run_hosts(options.binaries, outside, 1, timed_root) as hosts:
                figures |= measure_costs(hosts[0], outside, options.rounds, options.mib)
        if options.kills > 0:
            with run_hosts(options.binaries, outside, 3, killed_root) as hosts:
                figures |= measure_kills(hosts, outside, options.kills)
        if sdks:
            with run_hosts(options.binaries, outside, 3, killed_root) as hosts:
                figures |= TaskBench(hosts, outside, sdks).measure(options.tasks)
            doubled = figures.get("doubled_writes", 0)
            figures["doubled_writes"] = doubled + figures["doubled_in_tasks"]
    for name, value in figures.items():
        print(f"{name:28}{value}")
    if options.json:
        print(json.dumps(figures))
    faults = ("doubled_writes", "swallowed_writes", "unreported_writes")
    return int(any(figures.get(name) for name in faults))


if __name__ == "__main__":
    sys.exit(main())
