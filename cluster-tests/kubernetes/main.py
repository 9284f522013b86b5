"""Runs the steps on a new Kubernetes, and prints one line of JSON. See CONTRIBUTING.md."""

import json
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import platforms
from cluster import HERE, Cluster, StepError
from steps import Steps, expect

OPS = HERE.parents[1] / "ops"
# Kubelets and kube-proxy set these unless they are kept from it.
SETTINGS = ["vm/overcommit_*", "vm/panic*", "kernel/panic*", "kernel/keys/*", "net/ipv4/ip_forward"]
# Each step needs only the first. It finds the nodes 1 and 2 healthy, and leaves them so.
STEPS: list[Callable[[Steps], None]] = [
    Steps.install,
    platforms.closed_services,
    platforms.separate_store_nodes,
    platforms.wrong_values,
    Steps.upgrade,
    platforms.upgrade_with_store_pod_down,
    Steps.deleted_pod,
    Steps.deleted_pod_without_successor,
    Steps.drain,
    platforms.drain_after_first_sandbox,
    platforms.drain_without_budget,
    platforms.full_disk,
    platforms.microvm,
    Steps.new_node,
    platforms.two_cordons,
    Steps.lost_node,
    Steps.deleted_store,
    Steps.wrong_pod,
    Steps.reinstall,
]


def read_settings() -> dict[Path, str]:
    patterns = [*SETTINGS, "net/netfilter/nf_conntrack_max"]
    return {file: file.read_text() for p in patterns for file in Path("/proc/sys").glob(p)}


def read_paths(*argv: str | Path) -> list[str]:
    return subprocess.check_output(argv, text=True).splitlines()


def prepare(directory: Path, binaries: Path) -> None:
    (directory / "tools").symlink_to(read_paths(HERE / "install-tools")[0])
    image = read_paths(OPS / "package", "--binaries", binaries, "--out", directory)[2]
    (directory / "image.tar").symlink_to(image)
    root = read_paths(OPS / "rootfs", "lean")[0]
    subprocess.run(["tar", "-cf", directory / "debian.tar", "-C", root, "."], check=True)


def run_steps(cluster: Cluster, names: list[str]) -> dict[str, object]:
    steps, settings, seconds, failure = Steps(cluster), read_settings(), {}, None
    try:
        for step in [step for step in STEPS if step.__name__ in names]:
            print(f"kubernetes: {step.__name__}", file=sys.stderr)
            began = time.monotonic()
            step(steps)
            steps.wait_for_turns()
            seconds[step.__name__] = round(time.monotonic() - began)
        expect("this machine's settings", settings, {file: file.read_text() for file in settings})
    except (StepError, TimeoutError) as error:
        failure = str(error)
        cluster.show_logs()
    finally:
        for agent in steps.agents:
            agent.ended.set()
        cluster.end()
    faults = {
        "lost_turns": sum(agent.lost_turns for agent in steps.agents),
        "doubled_turns": sum(agent.doubled_turns for agent in steps.agents),
        "ran_twice": sum(len(agent.ran_twice) for agent in steps.agents),
    }
    return {
        "passed": failure is None and not any(faults.values()),
        **faults,
        "turns": sum(agent.turns for agent in steps.agents),
        "failure": failure,
        "step_seconds": seconds,
    }


def main(binaries: Path, chosen: list[str]) -> int:
    known = [step.__name__ for step in STEPS]
    if unknown := set(chosen) - set(known):
        print(f"no step {min(unknown)}; choose among: {' '.join(known)}", file=sys.stderr)
        return 2
    names = ["install", *(chosen or known)]
    if "microvm" in names and not (binaries / "tidepool-guest").exists():
        print(f"the step microvm needs tidepool-guest in {binaries}", file=sys.stderr)
        return 2
    # Unwinding ends the nodes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="tp-kube-", dir="/var/tmp") as directory:
        prepare(Path(directory), binaries)
        summary = run_steps(Cluster(Path(directory), binaries), names)
    print(json.dumps(summary))
    return 0 if summary["passed"] else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
