"""Measures on a small machine what limits large hosts and clusters. It needs root, and runs alone.

crowd: the daemon's CPU time for a turn with a dump, beside many sleeping threads and beside none.
slots: the forks of one request, and the failovers, that overlap on a host that counts 64 CPUs.
    runc and CRIU start late, so that the real CPUs limit nothing.
syncs: three store nodes whose syncs are slow. It times a creation while eight sandboxes keep
    writing, beside the baseline, and a burst of creations and removals with and without a quota.
reads: the look-ups in the store for a silent command that another host relays.
data: the CPU time of the whole machine for an upload of random bytes with a key, for the commit
    alone of such a file, and for a restore and a read of as much memory, beside the baseline. The
    host has its own store.
turns: the CPU time of the whole machine for a turn with a dump, beside the baseline: that of the
    agent of `ops/bench crab`, and that of a query to PostgreSQL. `turn_cpu_ratio` is the higher.

The baseline is release 0.7. For that release's own figures of the other parts, name its programs
with --binaries.
"""

import argparse
import os
import signal
import statistics
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from benches import OPS
from benches.machine import BenchError
from benches.named_parts import build_parser, report_parts
from benches.options import choose_programs, find_directory
from data import measure_data
from large_host import measure_crowd, measure_slots
from launcher import isolate_network
from stages import Stage, open_stage
from turns import measure_turns
from waits import count_creation_syncs, count_silent_reads, measure_quota, start_slow_cluster

BASELINE = "9e7b7274"
PARTS = ["crowd", "slots", "syncs", "reads", "data", "turns"]
# Each option with its default and its meaning.
SIZES = {
    "--rounds": (3, "of syncs, data and turns; the median counts"),
    "--threads": (20_000, "in crowd"),
    "--turns": (15, "in each round of crowd; turns takes four times as many"),
    "--starts": (48, "the forks, and the failovers, in slots"),
    "--delay-s": (8, "of runc and CRIU in slots"),
    "--sync-ms": (50, "the time that is added to each sync"),
    "--burst": (32, "the creations at once in syncs"),
    "--silence-s": (10, "of the command in reads"),
    "--megabytes": (1000, "in data"),
}


def parse_options() -> argparse.Namespace:
    parser = build_parser("ceilings", __doc__, PARTS, SIZES)
    parser.add_argument("--baseline", type=find_directory, help="instead of that of release 0.7")
    return parser.parse_args()


def compare_syncs(options: argparse.Namespace, root: Path) -> dict[str, float]:
    with open_stage(options.baseline, root) as stage:
        hosts = start_slow_cluster(stage, options.sync_ms)
        old = count_creation_syncs(hosts, options.sync_ms, options.rounds)
    with open_stage(options.binaries, root) as stage:
        hosts = start_slow_cluster(stage, options.sync_ms)
        quota = measure_quota(stage, hosts, options.burst, options.rounds)
        new = count_creation_syncs(hosts, options.sync_ms, options.rounds)
    return {"creation_syncs_ratio": new / old, "creation_syncs": new, **quota}


def compare_times(
    options: argparse.Namespace, root: Path, measure_on: Callable[[Stage], dict[str, float]]
) -> dict[str, float]:
    def measure(binaries: Path) -> dict[str, float]:
        with open_stage(binaries, root) as stage:
            return measure_on(stage)

    rounds = [(measure(options.baseline), measure(options.binaries)) for _ in range(options.rounds)]
    figures: dict[str, float] = {}
    for name in rounds[0][0]:
        old, new = (statistics.median(pair[side][name] for pair in rounds) for side in (0, 1))
        figures |= {f"{name}_ratio": new / old, f"{name}_s": new, f"{name}_baseline_s": old}
    return figures


def compare_turns(options: argparse.Namespace) -> dict[str, float]:
    count = 4 * options.turns
    figures = compare_times(options, options.servers_root, lambda own: measure_turns(own, count))
    highest = max(ratio for name, ratio in figures.items() if name.endswith("_ratio"))
    return {"turn_cpu_ratio": highest, **figures}


def run_part(part: str, options: argparse.Namespace, root: Path) -> dict[str, float]:
    if part == "syncs":
        return compare_syncs(options, root)
    if part == "data":
        return compare_times(options, root, lambda own: measure_data(own, options.megabytes))
    if part == "turns":
        return compare_turns(options)
    with open_stage(options.binaries, root) as stage:
        if part == "crowd":
            return measure_crowd(stage, options.threads, options.turns)
        if part == "slots":
            return measure_slots(stage, options.starts, options.delay_s)
        return count_silent_reads(stage, options.silence_s)


def ask_script(name: str, *arguments: str) -> Path:
    return Path(subprocess.check_output([OPS / name, *arguments], text=True).strip())


def main() -> int:
    options = parse_options()
    if os.geteuid() != 0:
        raise BenchError("the benchmark runs sandboxes, so it needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = ask_script("rootfs", "lean")
    if not options.baseline and {"syncs", "data", "turns"} & set(options.parts):
        options.baseline = ask_script("lib/build-release", "--optimised", BASELINE) / "bin"
    options.servers_root = ask_script("rootfs", "servers") if "turns" in options.parts else None
    choose_programs()
    isolate_network()
    return report_parts(options, lambda part: run_part(part, options, root), 3)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (BenchError, OSError, subprocess.CalledProcessError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
