"""Checks the needs of the chosen subjects, and installs them."""

import subprocess
from collections.abc import Iterable

from shell import build_argv, has_succeeded
from table import ROOT, Need


def find_unmet(needs: Iterable[Need]) -> list[Need]:
    return [need for need in needs if need.check and not has_succeeded(need.check)]


def install_needs(needs: Iterable[Need]) -> list[Need]:
    """Installs one need after the other. Returns the needs whose installation has failed."""
    failed = []
    for need in needs:
        if need.install and subprocess.call(
            build_argv(need.install), cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
        ):
            failed.append(need)
    return failed
