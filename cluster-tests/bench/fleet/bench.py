"""Measures a cluster with hundreds of sandboxes, on real daemons. Needs root.

docs/benchmarks.md has the results.

parts:
  starts   three hosts fill with sandboxes: the CPU time of a start, starts and turns a second
  failover the same, and then one of the three hosts dies
  storm    a third of many hosts dies; `storm_ratio` needs `failover` too
  memory   a burst of creations asks one host, and the sandboxes grow to 80 % of the memory
  bursts   such bursts, of which half come while the store changes its leader
  network  the CPU time that a network adds to a start and a removal, as one host fills
  cost     the CPU time of a whole episode, against release 0.5.0
  rewards  graded episodes while hosts die and are replaced, beside plain containers
  episodes worker processes run episodes twice, without faults and under 14 kinds of them
  needless the same with only failovers that have room at once, which should mask nothing
  notice   a spot host gets a notice of 30 s while commands run in its sandboxes
  churn    every host and every store node is replaced while episodes run

method:
  - 16 requests are under way at a time.
  - `starts`: Three hosts get 480 sandboxes, and then each sandbox writes a file. The CPU time of
    the hosts' daemons is measured during the 40 starts up to 60 sandboxes, and during the 40
    starts up to 480. That time includes the daemons' periodic work. The time of runc is reported
    apart.
  - `failover`: After `starts`, one of the three hosts dies with its processes. All its sandboxes
    are asked for their file at once.
  - `storm`: The same with 24 hosts, of which 8 die. Each new epoch of any sandbox counts as a
    restore. The time until the last response is divided by that of `failover`.
  - `memory`: 24 creations ask one of three hosts with 512 MiB each, and each sandbox starts a
    process. The memory of the fullest host is divided by the mean. Then the processes grow to 80
    % of the cluster's memory, those on the asked host twice as much as the others. A process
    counts as killed unless it reaches its size and responds.
  - `bursts`: There are ten bursts as in `memory`. Five of them begin up to 2 s after the leader
    of the store's meta group has stopped.
  - `network`: One host without spare containers starts and removes 40 sandboxes with and without
    a network, five times, among 60 and among 480 sandboxes. The median difference in the CPU time
    of the daemon and its programs counts.
  - `cost`: 40 episodes run among 40 sandboxes. Each is a creation with a network, ten commands
    and a removal. They alternate five times with release 0.5, and both builds are debug builds.
  - `notice`: A spot host has 40 sandboxes of 50 MiB, each with a running command. The host gets a
    notice, and dies 30 s later.
  - `churn`: Episodes run while a lasting host, three store nodes and two spot hosts are replaced,
    three of them without notice. If the cluster has not mended itself after five minutes, the
    benchmark acts as an operator.
  - `rewards`: A script solves 300 episodes, 24 at a time. Each episode has four steps, and its
    grade depends on a file and on the memory of a process. Every 20 s, the oldest of three hosts
    dies and a new host starts. Each episode also runs in a container of plain runc, which dies
    with the host on which the episode began and is not run again.
  - `episodes`: 36 forked workers share the Python client. With `--ray`, the workers are those of
    Ray. They solve 1,000 episodes that are drawn from fresh seeds, and begin two a second.
    The hosts have the shortcuts of Debian 12, and fetch only the used parts of the image.
  - An episode begins in a new sandbox, in a fork or after a rollback. It may have a server in
    bash, Python or Node.js, a connection to the outside, an agent inside with a model server, a
    filter on its output, a file of the image that no host has fetched, and a fork for grading.
    Its harness may sleep while a build runs in the background, poll for the build's file, cancel
    the build's call, or kill a command. The tests sleep for 1 s or 7 s.
  - Each time limit has exactly the manual's slack: 2.5 times the usual duration, and 7 s more.
    A harness limits each call, or all steps together and then the grader. It takes the usual
    durations from the undisturbed run. The tests' own limit and the sleep for a build follow
    from the time for which those programs sleep.
  - A harness reads the mask in one of four ways, and drops an episode whose mask is unknown:
      handle                `sandbox.masked`, with a description after a call without a result
      error                 the same, and `raise_on_mask`
      description           the `mask` of a description
      event                 the event `sandbox.removed`; after a time-out, it removes at once
  - A tenth of the episodes try to mask themselves. They write to /dev/full, fill /dev/shm, reach
    their limit of disk, memory, processes or CPUs, keep 64 threads, write 48 MiB or print 3 MiB.
    `self_masked_episodes` counts those of them that are masked in the undisturbed run.
  - Then all episodes run again. Every 20 s, one of these faults hits the host of some sandbox:
      dead, hung, cut_off   one of three hosts is gone for 8 s
      no_room               a host dies, and the others take no sandbox for 16 s
      failed_image          both servers of a host's image are killed
      pressure              three sandboxes outgrow a host's 512 MiB
      move                  all sandboxes of a host move
      restart               a daemon is killed, and starts again
      full_disk             other software fills a host's disk for 8 s
      leader                each store node stops in turn for 2.5 s
      slow_store            for 14 s, the store works only for 40 ms after each pause of up to 2 s
      no_majority           two store nodes stop for 16 s
      neighbours            six sandboxes compute for 8 s
      killed_trainer        all workers are killed, and resume their episodes
    A reward is wrong if any output or exit code differs from the first run, a time limit expires,
    a polled file changes, or a call raises. An episode is touched if it ran during a fault on its
    host, or during `no_room` or one of the last five faults. All shares are of all episodes.
  - `needless`: Such twins meet `dead`, `hung` or `cut_off` every 15 s, until 50 episodes have met
    a failover, kept no connection, and not differed. `needless_masked_share` is of those episodes.
  - In `storm`, 16 surviving daemons share the cores that serve 2 daemons in `failover`.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path

from benches import OPS
from benches.cluster import Cluster, run_cluster
from benches.machine import BenchError, say
from benches.options import choose_from, choose_programs, find_directory
from builds import EARLIER_RELEASE, choose_builds
from bursts import measure_bursts
from costs import measure_cost, measure_network
from cpu_time import CountedCluster
from episodes import find_interpreter, measure_episodes, measure_needless
from faults import KINDS
from launcher import isolate_network, remove_directory
from memory import measure_memory
from rewards import measure_rewards
from spot import SpotFleet, measure_churn, measure_notice
from storms import Figures, add_sandboxes, measure_starts, measure_storm, measure_turns

TWINS = {"episodes": measure_episodes, "needless": measure_needless}
PARTS = [*"starts failover storm memory bursts network cost rewards".split(), *TWINS]
PARTS += ["notice", "churn"]
FEW_HOSTS = 3
# Each option with its default, its least value and its meaning.
SIZES = {
    "--sandboxes": (480, 3, "in starts, failover, storm, network; cost and notice have a twelfth"),
    "--hosts": (24, 3, "in storm"),
    "--burst": (24, 9, "the sandboxes in memory and bursts"),
    "--rounds": (5, 1, "the pairs of measurements in bursts, network and cost"),
    "--host-mib": (512, 64, "the memory of each host in memory, bursts, episodes and needless"),
    "--episodes": (300, 1, "in rewards"),
    "--worker-episodes": (1000, 1, "in episodes"),
    "--failover-episodes": (50, 1, "the least number for the share in needless"),
    "--start-every-ms": (500, 1, "between two starts in episodes and needless"),
    "--death-every": (20, 1, "the seconds between two faults in rewards and episodes"),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "ops/bench fleet", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("--json", action="store_true", help="end with one line of JSON")
    add("--parts", type=choose_from(PARTS), default=PARTS, help="with commas [default: all]")
    text = "has tidepool-host and tidepool-store, of 0.4 or later [default: builds them]"
    add("--binaries", type=find_directory, metavar="DIR", required=True, help=text)
    text = "has the earlier programs for cost, built with the profile of --binaries\n"
    text += f"[default: builds {EARLIER_RELEASE} and this checkout with the profile dev]"
    add("--before", type=find_directory, metavar="DIR", help=text)
    text = "sandboxes get no network, except in the parts network and cost"
    add("--no-network", action="store_true", help=text)
    add("--logs", type=find_directory, metavar="DIR", help="gets the logs of the daemons")
    text = "of episodes, with commas [default: all]"
    add("--faults", type=choose_from(list(KINDS)), default=list(KINDS), help=text)
    add("--ray", action="store_true", help="the workers of episodes are those of Ray")
    for flag, (default, _, text) in SIZES.items():
        add(flag, type=int, default=default, metavar="N", help=f"{text} [default: {default}]")
    options = parser.parse_args()
    for flag, (_, least, _) in SIZES.items():
        if getattr(options, flag[2:].replace("-", "_")) < least:
            parser.error(f"{flag} is at least {least}")
    options.has_all_parts = options.parts is PARTS
    if "failover" in options.parts and "starts" in options.parts:
        options.parts = [part for part in options.parts if part != "starts"]
    return options


def prepare_cost(options: argparse.Namespace) -> None:
    options.builds = choose_builds(options.binaries, options.before)
    if options.builds:
        return
    cause = "cost compares only builds of the same profile: name a matching one with --before"
    if options.before or not options.has_all_parts:
        raise BenchError(cause)
    say(f"left out: {cause}")
    options.parts = [part for part in options.parts if part != "cost"]


def measure_cpu(part: str, options: argparse.Namespace, directory: Path, root: Path) -> Figures:
    with ExitStack() as stack:

        def start(binaries: Path, name: str, *own: str) -> CountedCluster:
            (directory / name).mkdir()
            cluster = CountedCluster(binaries, directory / name, list(own), has_network=True)
            return stack.enter_context(run_cluster(cluster, root, 1))

        if part == "network":
            # A spare container would move a part of one start into another measurement.
            cluster = start(options.binaries, "current", "--without-shortcut=spare-containers")
            return measure_network(cluster, options.sandboxes, options.rounds)
        current, earlier = map(start, options.builds, ["current", "earlier"])
        return measure_cost(current, earlier, options.sandboxes, options.rounds)


def measure(part: str, options: argparse.Namespace, directory: Path, root: Path) -> Figures:
    if part in ("network", "cost"):
        return measure_cpu(part, options, directory, root)
    if part in ("notice", "churn"):
        fleet = SpotFleet(options.binaries, directory, has_network=not options.no_network)
        with run_cluster(fleet, root, FEW_HOSTS):
            if part == "churn":
                return measure_churn(fleet)
            return measure_notice(fleet, max(options.sandboxes // 12, 1))
    if part in TWINS:
        return TWINS[part](options, directory)
    hosts = options.hosts if part == "storm" else FEW_HOSTS
    is_limited = part in ("memory", "bursts")
    limits = [f"--total-memory={options.host_mib}MiB"] if is_limited else []
    cluster = Cluster(options.binaries, directory, limits, has_network=not options.no_network)
    with run_cluster(cluster, root, hosts):
        if part == "memory":
            figures = measure_memory(cluster, options.burst, options.host_mib)
        elif part == "bursts":
            figures = measure_bursts(cluster, options.rounds, options.burst, options.host_mib)
        elif part == "rewards":
            figures = measure_rewards(cluster, root, options.episodes, options.death_every)
        elif part == "storm":
            add_sandboxes(cluster, 0, options.sandboxes)
            measure_turns(cluster)
            figures = measure_storm(cluster, "")
        else:
            figures = measure_starts(cluster, options.sandboxes) | measure_turns(cluster)
            if part == "failover":
                figures |= measure_storm(cluster, "one_host_")
        # Before the cleanup, which takes a while.
        say(" ".join(f"{name}={value:.2f}" for name, value in figures.items()))
    return figures


def copy_logs(directory: Path, target: Path, part: str) -> None:
    for log in [*directory.glob("*/log"), *directory.glob("*/*-[0-9]/log")]:
        name = "-".join([part, *log.parent.relative_to(directory).parts])
        shutil.copy(log, target / f"{name}.log")


def run_parts(options: argparse.Namespace, root: Path) -> tuple[Figures, dict[str, str]]:
    """Returns the figures of the parts that succeeded, and the errors of the others."""
    figures: Figures = {}
    errors = {}
    for part in options.parts:
        directory = Path(tempfile.mkdtemp(prefix="tp-fleet-", dir="/var/tmp"))
        began = time.monotonic()
        try:
            figures |= measure(part, options, directory, root)
            say(f"{part}: done in {time.monotonic() - began:.0f} s")
        except (BenchError, OSError, HTTPException, subprocess.CalledProcessError) as error:
            errors[part] = str(error)
            say(f"{part}: failed: {error}")
        finally:
            if options.logs:
                copy_logs(directory, options.logs, part)
            remove_directory(directory)
    if {"last_response_ms", "one_host_last_response_ms"} <= figures.keys():
        figures["storm_ratio"] = figures["last_response_ms"] / figures["one_host_last_response_ms"]
    return {name: round(value, 3) for name, value in figures.items()}, errors


def make_root(name: str) -> Path:
    return Path(subprocess.check_output([OPS / "rootfs", name], text=True).strip())


def main() -> int:
    options = parse_options()
    if os.geteuid() != 0:
        raise BenchError("the benchmark runs sandboxes, so it needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = make_root("lean")
    if TWINS.keys() & options.parts:
        options.interpreter = find_interpreter(options.ray)
        options.root_with_node = make_root("node")
    if "cost" in options.parts:
        prepare_cost(options)
    choose_programs()
    isolate_network()
    figures, errors = run_parts(options, root)
    for name, value in figures.items():
        print(f"{name:32}{value}")
    if options.json:
        sizes = {"sandboxes": options.sandboxes, "hosts": options.hosts}
        sizes |= {"network": not options.no_network, "ray": options.ray}
        sizes["all_faults"] = KINDS.keys() == set(options.faults)
        print(json.dumps({**figures, **sizes, "errors": errors}))
    return 1 if errors else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (BenchError, OSError, subprocess.CalledProcessError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
