"""Decides which steps run in which boot of a kernel. `inside/steps.sh` has the steps themselves."""

from __future__ import annotations

# The Debian suites, oldest first, and the probe set that the daemon has to choose on their kernels.
PROBE_SETS = {"bookworm": "trampoline", "trixie": "ext4", "forky": "ctime"}
OLDEST = next(iter(PROBE_SETS))
DEFAULT_STEPS = [
    *["check", "session", "restart", "reboot", "upgrade"],
    *["images", "network", "calls", "disks", "fuzz"],
]
STEPS = [*DEFAULT_STEPS, "apparmor", "effects", "probes", "shortcuts", "firewalls", "pod", "shell"]
# The guest with KVM boots once. Write tracking needs Linux 6.7.
KVM_SUITE = "trixie"
KVM_STEPS = [
    f"kvm_{step}"
    for step in ["start", "create", "increments", "restart", "restore", "fork", "second_host"]
]


def continues_oldest(suite: str, chosen: list[str]) -> bool:
    """Whether the kernel boots the disk that the first boot of the oldest kernel leaves."""
    return "upgrade" in chosen and suite != OLDEST


def plan_boots(suite: str, chosen: list[str]) -> list[list[str]]:
    """Returns the steps of each boot: one boot, and a second one for `reboot` or `apparmor`."""
    early = ("check", "images", "session", "network", "calls", "disks", "apparmor", "restart")
    first: list[str] = [step for step in early if step in chosen]
    if "reboot" in chosen or ("upgrade" in chosen and suite == OLDEST):
        first.append("remember")
    if first or {"firewalls", "pod", "shell"} & set(chosen):
        first.insert(0, "install")
    if continues_oldest(suite, chosen):
        first = ["upgrade", *(["uninstall", *first] if first else [])]
    # The newer kernels wait for the first boot of the oldest, so the long steps come last.
    late = ("fuzz", "effects", "probes", "shortcuts", "firewalls", "pod", "shell")
    last: list[str] = [step for step in late if step in chosen]
    second = ["without_apparmor"] * ("apparmor" in chosen) + ["reboot"] * ("reboot" in chosen)
    return [first, second + last] if second else [first + last]
