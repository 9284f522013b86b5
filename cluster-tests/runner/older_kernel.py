"""Lets the daemons of each second run take the paths that they take on Debian's stock kernels."""

from collections.abc import Callable

# What Linux 6.1 lacks.
NEWER_SHORTCUTS = "write-tracking,shared-contents"
# The probe sets of Debian 12 and of Debian 13.
OLDER_PROBE_SETS = ["trampoline", "ext4"]


def choose_variables(turn: int, allows_probes: Callable[[str], bool]) -> dict[str, str]:
    """Returns the daemons' variables for a run with this number. The probe sets take turns too."""
    if turn % 2 == 0:
        return {}
    variables = {"TIDEPOOL_WITHOUT_SHORTCUT": NEWER_SHORTCUTS}
    first = turn // 2 % len(OLDER_PROBE_SETS)
    for name in OLDER_PROBE_SETS[first:] + OLDER_PROBE_SETS[:first]:
        if allows_probes(name):
            return variables | {"TIDEPOOL_PROBES": name}
    return variables
