#!/usr/bin/env python3
"""Measures checkpoints, restores and forks beside plain runc. Needs root.

Each figure is the median of rounds that alternate between Tidepool and its baseline. Between
dumps, 5 % of the heap is written. docs/benchmarks.md has the results.

parts:
  small      dumps and restores of a process with 1 MiB
  1gib       the same with 1 GiB, and a read of all its memory after a restore
  durable    a dump of 1 GiB until it is committed, in a cluster of three hosts
  fork       a fork of a running process with 500 MB
  forks      32 forks of it: their time and their memory
  ready      forks and rollbacks of it in a series, beside the first of the series
  create     a new sandbox, beside `runc run`
  image      a new sandbox on a host that lacks its image of 1 GB, beside `tar x`
  delay      the round trips to the store of a restore, a first command and a turn
  upload     1 GB of random bytes with the commit, beside a synced copy
  idle       `true` beside PostgreSQL, Vite and Chromium, on an earlier daemon and on this one
  untouched  the same turns with --skip-untouched-servers, and an agent's session beside Vite
  workspace  rollback, fork, restore and a row's update with 1 GB of files, beside a hundredth
  group      a fork of three services beside their start; a clean turn beside that of one;
             a new sandbox with a volume of 1 GB, beside one of 10 MB

method:
  - The workload is a static C server with a heap of random bytes. In a small sandbox, the heap
    has 1 MiB. Between two dumps, the server rewrites 5 % of its pages, scattered over the heap.
    It checks its heap after each restore and fork, and a wrong page fails the run.
  - runc has its default configuration. `runc checkpoint --leave-running` writes to the same disk
    without a sync, and `runc restore` reads from the page cache. Both commands are timed until
    runc returns.
  - Transparent huge pages make runc faster. `--huge-pages` sets them for runc and Tidepool alike.
  - Tidepool runs with its defaults, on one host with its own store, unless the part says
    otherwise. The frozen time is the daemon's own figure, `frozen_us`. A client on the daemon's
    socket measures all other times.
  - A series consists of sandboxes with the same image and limits, created 0.4 s apart. Each
    sandbox after the first finds a container that the host has prepared in advance.
  - A restore follows the removal of the sandbox from its host.
  - The read of all memory has a new heap in each round, so every page comes from the store.
  - The fork of a running sandbox includes a dump, because the parent has rewritten 5 % of its
    heap since its last turn.
  - Each of the 32 forks writes 1 MB. Their memory is the growth of the machine's anonymous,
    shared and unreclaimable kernel memory since before the parent started, minus the parent's own
    memory. Files that the forks map count too, but the rest of the page cache does not.
  - The image of 1 GB is a Debian root file system, filled up with files of 1 to 256 KiB. Each
    round starts a new host beside a separate store. `tar x` reads an uncompressed archive from
    the page cache, and does not sync.

method of `workspace`:
  - The hosts use a separate store of one node, so the daemon's memory includes neither the store
    nor helper processes. The two workspaces alternate for 15 rounds. Forks, the work and the
    restore on a new host have 3 rounds. No process lives between turns.
  - A rollback, a fork and a restore are timed until `cat` has printed a file, whose content is
    checked. Each starts from a checkpoint that its host has not restored before.
  - A new host starts for each round of the restore on such a host. That host has the image before
    the clock starts.
  - A row is updated by `sqlite3`, and the update is timed until the commit of its turn.
  - The work is `git status`, a build of 41 C files, and tests that read a twenty-fifth of the
    dependencies and 1,000 scattered rows. It runs in a new fork with an empty page cache. As the
    baseline, it runs in the parent with a full page cache.
  - The work after another fork begins when that fork and its disk are gone. The host keeps its
    cache of chunks, and the store has the read list.

method of `delay`:
  - Each round starts one new host without the delay, and one with it. The nodes have no delay
    among themselves. The relay drops nothing, and passes packets of up to 9,000 bytes. A wait
    that overlaps with other work counts only in part.
  - The restore is that of a stopped server with a heap of 1 MiB, on a host that has its image.
    The request has an idempotency key, and is timed until its response.
  - The first command imports `asyncio`, `json` and `sqlite3`, and is timed until its commit.
    Another host that lacked the image has run it before. The fetch of its files begins during the
    creation of the sandbox.
  - The turn has an idempotency key, and runs five times on each host.
  - On a busy machine, a larger `--delay-ms` gives steadier figures.
  - With `--logs` and `RUST_LOG=tidepool_store_client=trace,tidepool_host_base::store=trace`, a host
    logs its requests to the store.

method of `ready`:
  - Each round forks a new checkpoint of the server four times, and rolls back four times to
    another new checkpoint. Before the second to fourth start, the benchmark requests a ready
    instance. Each start is timed until the first output of a command. Each start also waits until
    the host has deleted the files of the last instance.
"""

import argparse
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from http.client import HTTPException
from pathlib import Path

import delay_part
import file_parts
import group_part
import memory_parts
import ready_part
import untouched_part
import volume_part
import workspace_part
from benches import OPS
from benches.machine import BenchError, now_ms, read_huge_pages, run, say, set_huge_pages
from benches.options import choose_from, choose_programs, find_directory
from benches.programs import PROGRAMS
from figures import Figures
from idle_part import measure_idle_turns
from launcher import isolate_network, remove_directory
from part import QUICK_ROUNDS_FACTOR, Part
from workload import build_root

EARLIER_RELEASE = "b337477"
PARTS = ["small", "1gib", "durable", "fork", "forks", "create", "image", "upload", "idle"]
PARTS += ["untouched", "workspace", "group", "delay", "ready"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "ops/bench checkpoint", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )

    def add_directory(flag: str, text: str) -> None:
        parser.add_argument(flag, type=find_directory, metavar="DIR", help=text)

    add = parser.add_argument
    add("--json", action="store_true", help="end with one line of JSON")
    add("--without-shortcut", default="", metavar="NAMES", help="for all daemons, with commas")
    huge_pages = "the whole machine's setting during the run; Debian has always [default: as it is]"
    add("--huge-pages", choices=["always", "madvise", "never"], help=huge_pages)
    add("--parts", type=choose_from(PARTS), default=PARTS, help="with commas [default: all]")
    rounds = f"small and create take {QUICK_ROUNDS_FACTOR} times as many [default: 3]"
    add("--rounds", type=int, default=3, metavar="N", help=rounds)
    add("--scale", type=float, default=1, help="a factor for the sizes, up to 4 [default: 1]")
    add_directory("--binaries", "has tidepool-host and tidepool-store [default: builds them]")
    add_directory("--dir", "a place on the disk to measure [default: /var/tmp]")
    add_directory("--logs", "gets the logs of the daemons")
    programs = list(PROGRAMS)
    add("--programs", type=choose_from(programs), default=programs, help=",".join(programs))
    add_directory("--programs-root", "a root that has them [default: ops/rootfs programs]")
    add_directory("--before", f"has the earlier tidepool-host [default: builds {EARLIER_RELEASE}]")
    add("--no-before", action="store_true", help="measure no earlier daemon")
    files = "the files of the large workspace; its bytes stay [default: %(default)s]"
    add("--workspace-files", type=int, default=workspace_part.FILES, metavar="N", help=files)
    add_directory("--workspace-root", "the image of the workspaces [default: ops/rootfs tasks]")
    delay = "the time that the part `delay` adds to each round trip [default: %(default)s]"
    add("--delay-ms", type=float, default=20, metavar="MS", help=delay)
    options = parser.parse_args()
    if not 1 <= options.delay_ms <= 300:
        parser.error("--delay-ms is from 1 to 300")
    if not 1 <= options.workspace_files <= 10**6:
        parser.error("--workspace-files is from 1 to 1000000")
    if options.rounds < 1 or not 0 < options.scale <= 4:
        parser.error("--rounds is at least 1, and --scale is above 0 and at most 4")
    return options


def ask_script(script: str, argument: str) -> Path:
    """Runs a script of ops that builds something once and prints its place."""
    return Path(subprocess.check_output([OPS / script, argument], text=True).strip())


def prepare_inputs(options: argparse.Namespace) -> None:
    """Builds everything that the chosen parts need and no option names."""
    if {"idle", "untouched"} & set(options.parts):
        options.programs_root = options.programs_root or ask_script("rootfs", "programs")
    if "idle" in options.parts:
        if options.no_before:
            options.before = None
        elif not options.before:
            options.before = ask_script("lib/build-release", EARLIER_RELEASE) / "bin"
    if "workspace" in options.parts:
        options.workspace_root = options.workspace_root or ask_script("rootfs", "tasks")
    options.lean_root = ask_script("rootfs", "lean") if "delay" in options.parts else None
    options.small_root = ask_script("rootfs", "small") if "image" in options.parts else None
    options.servers_root = ask_script("rootfs", "servers") if "group" in options.parts else None
    options.binaries = options.binaries or ask_script("lib/build", "optimised")
    choose_programs()
    if options.without_shortcut:
        os.environ["TIDEPOOL_WITHOUT_SHORTCUT"] = options.without_shortcut


def measure_groups_and_volumes(part: Part, root: Path) -> None:
    group_part.measure_groups(part, root)
    directory = part.directory / "volumes"
    directory.mkdir()
    volume_part.measure_volumes(replace(part, directory=directory))


def measure(name: str, part: Part, options: argparse.Namespace) -> None:
    parts: dict[str, Callable[[Part], None]] = {
        "small": memory_parts.measure_small,
        "1gib": memory_parts.measure_large,
        "durable": memory_parts.measure_durable,
        "fork": memory_parts.measure_fork,
        "forks": memory_parts.measure_many_forks,
        "ready": ready_part.measure_series,
        "create": file_parts.measure_create,
        "image": lambda part: file_parts.measure_cold_image(part, options.small_root),
        "delay": lambda part: delay_part.measure_round_trips(
            part, options.lean_root, options.delay_ms
        ),
        "upload": file_parts.measure_upload,
        "idle": lambda part: measure_idle_turns(
            part, options.programs_root, options.before, options.programs
        ),
        "untouched": lambda part: untouched_part.measure_untouched_turns(
            part, options.programs_root, options.programs
        ),
        "workspace": lambda part: workspace_part.measure_workspaces(
            part, options.workspace_root, options.workspace_files
        ),
        "group": lambda part: measure_groups_and_volumes(part, options.servers_root),
    }
    parts[name](part)


def keep_logs(directory: Path, destination: Path) -> None:
    for log in directory.glob("*/log"):
        shutil.copy(log, destination / f"{directory.name}-{log.parent.name}.log")


def run_parts(options: argparse.Namespace, work: Path) -> tuple[Figures, dict[str, str]]:
    """Returns the figures of the parts that succeeded, and the errors of the others."""
    figures, errors, root = Figures(), {}, work / "workload"
    build_root(root)
    for name in options.parts:
        part = Part(work / name, options.binaries, root, options.rounds, options.scale, Figures())
        part.directory.mkdir()
        began_ms = now_ms()
        try:
            measure(name, part, options)
            figures.samples |= part.figures.samples
            figures.notes += part.figures.notes
            say(f"{name}: done in {(now_ms() - began_ms) / 1000:.0f} s")
        except (BenchError, OSError, HTTPException) as error:
            errors[name] = str(error)
            say(f"{name}: failed: {error}")
        if options.logs:
            keep_logs(part.directory, options.logs)
        remove_directory(part.directory)
    return figures, errors


def describe_run(options: argparse.Namespace) -> dict[str, object]:
    return {
        "parts": options.parts,
        "rounds": options.rounds,
        "scale": options.scale,
        "without_shortcut": options.without_shortcut,
        "huge_pages": options.huge_pages or read_huge_pages(),
        "kernel": platform.release(),
        "cpus": len(os.sched_getaffinity(0)),
        "runc": run("runc", "--version").split()[2],
        "criu": run("criu", "--version").split()[1],
    }


def main() -> int:
    options = parse_options()
    if os.geteuid() != 0:
        raise BenchError("the benchmark runs sandboxes, so it needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    prepare_inputs(options)
    isolate_network()
    work = Path(tempfile.mkdtemp(prefix="tp-bench-", dir=options.dir or "/var/tmp"))
    try:
        with set_huge_pages(options.huge_pages):
            figures, errors = run_parts(options, work)
    finally:
        remove_directory(work)
    print(figures.format_table())
    if options.json:
        results = figures.compute_ratios() | figures.compute_medians()
        remarks = {"notes": figures.notes, "errors": errors}
        print(json.dumps({**results, **describe_run(options), **remarks}))
    return 1 if errors else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (BenchError, OSError, subprocess.CalledProcessError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
