"""Repeats the experiments of the Crab paper, on real daemons with scripted models. Needs root.

docs/crab.md has the method. It takes about half an hour.

modes:
  crab      five strategies of recovery at several densities, with one crash in each task
  recovery  four of these strategies at one density; also `ops/bench turns recovery`
  density   many agents without a crash, beside idle sandboxes; also `ops/bench turns density`
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from http.client import HTTPException
from pathlib import Path

from benches import OPS
from benches.cluster import run_all
from benches.machine import BenchError, say
from benches.options import choose_programs, find_directory
from launcher import remove_directory
from runs import CHECKPOINTING, IMAGE, OUTSIDE, PLAIN, Run
from summaries import (
    Figures,
    measure_baseline,
    measure_written_bytes,
    summarize_delays,
    summarize_recovery,
    summarize_turns,
)
from waves import AT_ONCE, Bench, OneHost
from workload import prepare_tasks

# The mode `recovery` has a model that takes about 0.5 s.
FAST_SCALE = 1 / 12


def parse_count(text: str) -> int:
    if not text.isdigit() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no positive number")
    return int(text)


def parse_counts(text: str) -> list[int]:
    return sorted({parse_count(part) for part in text.split(",")})


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "ops/bench crab", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("mode", nargs="?", choices=["crab", "recovery", "density"], default="crab")
    add("--json", action="store_true", help="end with one line of JSON")
    text = "has tidepool-host and tidepool-store [default: builds them]"
    add("--binaries", type=find_directory, metavar="DIR", required=True, help=text)
    text = "the numbers of sandboxes at a time, with commas [default: 12,24,36]"
    add("--densities", type=parse_counts, default=[12, 24, 36], metavar="N,N", help=text)
    text = "only the first two tasks, with a fast model; to test the benchmark"
    add("--quick", action="store_true", help=text)
    add("--tasks", type=parse_count, default=10, metavar="N", help="in recovery [default: 10]")
    add("--active", type=parse_count, default=32, metavar="N", help="in density [default: 32]")
    add("--idle", type=int, default=128, metavar="N", help="in density [default: 128]")
    # `ops/bench turns` takes these before its modes, which ignore them.
    add("--agent", help=argparse.SUPPRESS)
    add("--pairs", help=argparse.SUPPRESS)
    return parser.parse_args()


def select(runs: list[Run], strategy: str) -> list[Run]:
    return [run for run in runs if run.strategy == strategy]


def run_strategies(bench: Bench, host: OneHost, density: int) -> list[Run]:
    """The strategies without checkpoints load a host alike, so they share their waves."""
    runs = bench.plan_runs(host, PLAIN, max(density, len(PLAIN) * len(bench.tasks)))
    for first in range(0, len(runs), density):
        bench.run_wave(runs[first : first + density])
    for strategy in CHECKPOINTING:
        wave = bench.plan_runs(host, [strategy], density)
        bench.run_wave(wave)
        runs += wave
    return runs


def compare_strategies(runs: list[Run]) -> Figures:
    baseline = measure_baseline(runs)
    if wrong := [run.task.name for run in select(runs, "fault_free") if not run.is_correct]:
        raise BenchError(f"these tasks fail even without a crash: {', '.join(wrong)}")
    groups = {name: select(runs, name) for name in [*PLAIN[1:], *CHECKPOINTING]}
    return {
        name: summarize_recovery(own, baseline) | {"bytes": measure_written_bytes(own)}
        for name, own in groups.items()
    }


def reproduce_paper(bench: Bench, densities: list[int]) -> Figures:
    runs = {}
    rows = {}
    for density in densities:
        with bench.open_host() as host:
            runs[density] = run_strategies(bench, host, density)
        rows[density] = compare_strategies(runs[density])
        say(f"density {density}: {json.dumps(rows[density])}")
    lowest, highest = densities[0], densities[-1]
    baseline = measure_baseline(runs[lowest])
    with bench.open_host() as host:
        outside = bench.plan_runs(host, [OUTSIDE], lowest)
        bench.run_wave(outside)
    orphans = bench.lose_host(lowest)
    inside = [run for density in densities for run in select(runs[density], "tidepool")]
    ours = inside + outside + orphans
    return {
        "correct_share": sum(run.is_correct for run in ours) / len(ours),
        "crash_time_ratio": rows[highest]["tidepool"]["time_ratio"],
        "crash_added_s": rows[highest]["tidepool"]["added_s"],
        **summarize_turns(inside),
        "agent_with_resume": summarize_turns(select(runs[lowest], "files_only")),
        OUTSIDE: summarize_recovery(outside, baseline) | summarize_turns(outside),
        "host_killed": summarize_recovery(orphans, baseline),
        "densities": rows,
    }


def measure_recovery(bench: Bench, tasks: int) -> Figures:
    bench.latency_scale = FAST_SCALE
    bench.tasks = bench.tasks[:tasks]
    runs = []
    for strategy in [*PLAIN, *CHECKPOINTING]:
        # A store of its own, so that no strategy finds the chunks of another.
        with bench.open_host() as host:
            for run in bench.plan_runs(host, [strategy], tasks):
                bench.run_wave([run])
                runs.append(run)
    return compare_strategies(runs)


def measure_density(bench: Bench, active: int, idle: int) -> Figures:
    with bench.open_host() as host:
        run_all(lambda number: host.api.create(f"idle-{number}", IMAGE), range(idle), AT_ONCE)
        runs = bench.plan_runs(host, ["tidepool"], active)
        for run in runs:
            run.crash = None
        bench.run_wave(runs)
    correct = sum(run.is_correct for run in runs)
    return summarize_delays(runs) | {"active": active, "idle": idle, "correct": correct}


def main() -> None:
    options = parse_options()
    if os.geteuid() != 0:
        raise BenchError("the benchmark runs sandboxes, so it needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = Path(subprocess.check_output([OPS / "rootfs", "tasks"], text=True).strip())
    tasks = prepare_tasks()
    choose_programs()
    directory = Path(tempfile.mkdtemp(prefix="tp-crab-", dir="/var/tmp"))
    try:
        bench = Bench(options.binaries, directory, root, tasks[:2] if options.quick else tasks)
        bench.latency_scale = FAST_SCALE if options.quick else 1
        if options.mode == "recovery":
            figures = measure_recovery(bench, options.tasks)
        elif options.mode == "density":
            figures = measure_density(bench, options.active, options.idle)
        else:
            figures = reproduce_paper(bench, options.densities)
    finally:
        remove_directory(directory)
    print(json.dumps(figures, indent=None if options.json else 2))


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError, HTTPException, subprocess.CalledProcessError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
