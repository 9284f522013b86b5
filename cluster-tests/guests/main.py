"""`ops/test --guests`: tests the package on stock kernels. See CONTRIBUTING.md."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from machine import Machine, Report, boot
from plan import DEFAULT_STEPS, KVM_STEPS, KVM_SUITE, OLDEST, PROBE_SETS, STEPS, plan_boots
from suite import Suite, copy_disk

HERE = Path(__file__).resolve().parent


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ops/test --guests",
        description="Tests the package on Debian's stock kernels, in emulated machines.",
        epilog="TIDEPOOL_DEB and TIDEPOOL_FUZZER name a ready package and a ready fuzzer.",
    )
    parser.add_argument(
        "subject", nargs="?", choices=["kvm"], help="test microVMs under KVM instead, in one guest"
    )
    parser.add_argument("--binaries", help="with kvm: the built programs; default: a debug build")
    suites = list(PROBE_SETS)
    parser.add_argument("--kernels", nargs="+", choices=suites, default=suites, help="default: all")
    parser.add_argument("--steps", nargs="+", choices=STEPS, help="default: the first nine")
    parser.add_argument(
        "--jobs", type=int, choices=[1, 2, 3], default=2, help="guests at a time; default: 2"
    )
    parser.add_argument("--logs", type=Path, help="keep the logs there, also after a success")
    arguments = parser.parse_args()
    if arguments.subject and (arguments.steps or arguments.kernels != suites):
        parser.error("kvm has its own steps and its own kernel")
    if arguments.binaries and not arguments.subject:
        parser.error("--binaries is only for kvm; name a package in TIDEPOOL_DEB")
    arguments.kernels = [suite for suite in suites if suite in arguments.kernels]
    can_upgrade = OLDEST in arguments.kernels and len(arguments.kernels) > 1
    if arguments.steps is None:
        arguments.steps = [step for step in DEFAULT_STEPS if step != "upgrade" or can_upgrade]
    elif "upgrade" in arguments.steps and not can_upgrade:
        parser.error(f"the step upgrade needs {OLDEST} and a newer kernel")
    return arguments


def make(script: str, *arguments: str) -> Path:
    """Runs a make-* script of this directory, and returns the path that it prints."""
    output = subprocess.check_output([HERE / f"make-{script}", *arguments], text=True)
    return Path(output.strip())


def run_guests(arguments: argparse.Namespace, disks: Path, logs: Path) -> dict[str, object]:
    boots = [steps for name in arguments.kernels for steps in plan_boots(name, arguments.steps)]
    input_disk = make("input", str(disks), *{step for steps in boots for step in steps})
    qemu = make("qemu")
    machines = {
        suite: Machine(qemu, make("kernel", suite), disks / suite, input_disk)
        for suite in arguments.kernels
    }
    fresh_disk = make("firewalls" if "firewalls" in arguments.steps else "system") / "disk"
    print(f"guests: the logs are in {logs}", file=sys.stderr)
    suite = Suite(machines, arguments.steps, logs)
    began = time.monotonic()
    asyncio.run(suite.run(fresh_disk, arguments.jobs))
    return {**suite.summarize(), "seconds": round(time.monotonic() - began)}


def run_kvm_guest(arguments: argparse.Namespace, disks: Path, logs: Path) -> dict[str, object]:
    binaries = [arguments.binaries] if arguments.binaries else []
    input_disk = make("kvm-input", str(disks), *binaries)
    machine = Machine(make("qemu"), make("kernel", KVM_SUITE), disks / "kvm", input_disk)
    copy_disk(make("system") / "disk", machine.root_disk)
    print(f"guests: the logs are in {logs}", file=sys.stderr)
    report, began = Report(), time.monotonic()
    asyncio.run(boot(machine, KVM_STEPS, logs / "kvm", report))
    return {
        "passed": not report.failed,
        "accelerator": report.accelerator,
        "kernel": report.release,
        "failures": report.failed,
        "increment_bytes": report.sent_bytes,
        "step_seconds": report.seconds_of_passed,
        "seconds": round(time.monotonic() - began),
    }


def main() -> int:
    arguments = parse_arguments()
    # Unwinding ends the guests and removes their disks.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    logs: Path = arguments.logs or Path(tempfile.mkdtemp(prefix="tidepool-guest-logs."))
    logs.mkdir(parents=True, exist_ok=True)
    passed = False
    try:
        # The disks take gigabytes, and /tmp may be in memory.
        with tempfile.TemporaryDirectory(prefix="tidepool-guests.", dir="/var/tmp") as disks:
            run = run_kvm_guest if arguments.subject else run_guests
            summary = run(arguments, Path(disks), logs)
        print(json.dumps(summary))
        passed = bool(summary["passed"])
    except subprocess.CalledProcessError as error:
        print(f"error: cannot prepare the guests: {error}", file=sys.stderr)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    finally:
        if arguments.logs is None and (passed or not any(logs.iterdir())):
            shutil.rmtree(logs)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
