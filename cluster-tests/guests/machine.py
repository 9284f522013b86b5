"""Boots one emulated machine, and reads the report of the steps that ran in it."""

from __future__ import annotations

import asyncio
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

# Far longer than any step. Ends a hang.
STEP_LIMIT_SECONDS = 2 * 3600
# The messages of systemd when it has to wait for a process during a shutdown, or gives up.
STALLED_SHUTDOWN = re.compile(r"Waiting for process|Sending SIGKILL to PID|stop-\w+' timed out")
CLEAN_REBOOT = "reboot: Restarting system"
# With `erms`, programs copy memory byte by byte, which is slow. The others cannot be emulated.
CPU = "Haswell-v4,erms=off,pcid=off,invpcid=off,spec-ctrl=off,tsc-deadline=off"
# This CPU has AMD's `svm`. It only claims the last three features, which Tidepool's model demands.
KVM_CPU = "max,erms=off,fsrm=off,la57=off,x-force-features=on,vme=on,ibpb=on,amd-ssbd=on"


@dataclass(frozen=True)
class Machine:
    """The emulator and the disks of a guest. The make-* scripts describe the directories."""

    qemu: Path
    kernel: Path
    root_disk: Path
    input_disk: Path


@dataclass
class Report:
    """The results of boots. `inside/main` writes the lines that fill it."""

    seconds_of_passed: dict[str, int] = field(default_factory=dict)
    failed: list[str] = field(default_factory=list)
    release: str = ""
    probe_sets: set[str] = field(default_factory=set)
    accelerator: str | None = None
    sent_bytes: list[int] = field(default_factory=list)

    def add_line(self, line: str) -> None:
        match line.split():
            case ["@passed", step, seconds]:
                self.seconds_of_passed[step] = int(seconds)
            case ["@release", release]:
                self.release = release
            case ["@probe_set", name]:
                self.probe_sets.add(name)
            case ["@accelerator", name]:
                self.accelerator = name
            case ["@sent_bytes", count]:
                self.sent_bytes.append(int(count))


def read_host_khz() -> int:
    match = re.search(r"^cpu MHz\s*: (\d+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return 1000 * (int(match[1]) if match else 2000)


def has_kvm(steps: list[str]) -> bool:
    return "kvm_start" in steps


def has_own_clock(steps: list[str]) -> bool:
    """Whether a nanosecond passes with each instruction. In real time, hosts lose their leases."""
    # With such a clock, the emulator often hangs in a guest under KVM.
    return "pod" in steps


def build_kernel_arguments(steps: list[str]) -> list[str]:
    khz = 1_000_000 if has_own_clock(steps) else read_host_khz()
    return [
        *("console=ttyS0", "loglevel=6", "panic=-1", "systemd.show_status=0"),
        "systemd.journald.forward_to_console=1",
        # An emulated CPU is too uneven for the kernel to calibrate its clock.
        *(f"tsc_early_khz={khz}", "tsc=reliable", "no_timer_check"),
        # These only save time. Tidepool cannot tell the difference.
        *("mitigations=off", "init_on_alloc=0", "cryptomgr.notests", "nowatchdog"),
        *["apparmor=0"] * ("without_apparmor" in steps),
        # The kernel passes the two variables on to systemd.
        *("SYSTEMD_UNIT_PATH=/input/inside:", f"STEPS={','.join(steps)}"),
        "systemd.unit=steps.service",
    ]


def build_command(machine: Machine, steps: list[str], logs: Path) -> list[str]:
    drive = "if=virtio,format=raw,cache=unsafe"
    return [
        str(machine.qemu / "qemu"),
        *("-nodefaults", "-no-reboot", "-display", "none", "-nic", "none"),
        *("-accel", "tcg", "-cpu", KVM_CPU if has_kvm(steps) else CPU),
        *(["-icount", "shift=0"] if has_own_clock(steps) else []),
        *("-m", "3G", "-kernel", str(machine.kernel / "vmlinuz")),
        *("-initrd", str(machine.kernel / "initrd")),
        *("-append", " ".join(build_kernel_arguments(steps))),
        *("-drive", f"{drive},file={machine.root_disk}"),
        *("-drive", f"{drive},readonly=on,file={machine.kernel / 'modules'}"),
        *("-drive", f"{drive},readonly=on,file={machine.input_disk}"),
        *("-serial", f"file:{logs}.console", "-serial", "stdio"),
        *("-serial", f"unix:{logs}.shell,server=on,wait=off"),
    ]


async def copy_output(output: asyncio.StreamReader, logs: Path, report: Report) -> None:
    """Copies the output until its end. Raises TimeoutError if a step hangs."""
    with Path(f"{logs}.steps").open("w", buffering=1) as log:
        async with asyncio.timeout(STEP_LIMIT_SECONDS) as limit:
            async for raw in output:
                line = raw.decode(errors="replace").rstrip()
                print(line, file=log)
                report.add_line(line)
                if line.startswith("@"):
                    print(f"{logs.name}: {line[1:]}", file=sys.stderr)
                if line.startswith(("@passed ", "@failed ")):
                    limit.reschedule(asyncio.get_running_loop().time() + STEP_LIMIT_SECONDS)


async def boot(machine: Machine, steps: list[str], logs: Path, report: Report) -> None:
    """Runs the steps until the guest reboots. Writes LOGS.steps and LOGS.console."""
    qemu = await asyncio.create_subprocess_exec(
        *build_command(machine, steps, logs),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        limit=1 << 24,
    )
    assert qemu.stdout is not None
    try:
        await copy_output(qemu.stdout, logs, report)
        await qemu.wait()
    except TimeoutError:
        print(f"{logs.name}: stopped after {STEP_LIMIT_SECONDS} s in one step", file=sys.stderr)
    finally:
        if qemu.returncode is None:
            qemu.kill()
            await qemu.wait()
    report.failed += [step for step in steps if step not in report.seconds_of_passed]
    if not has_shut_down_cleanly(Path(f"{logs}.console")):
        report.failed.append("shutdown")


def has_shut_down_cleanly(console: Path) -> bool:
    text = console.read_text(errors="replace") if console.exists() else ""
    return CLEAN_REBOOT in text and not STALLED_SHUTDOWN.search(text)
