"""Chooses the two builds that the part `cost` compares. Both have the same profile of cargo."""

import os
import subprocess
from pathlib import Path

from benches import OPS
from benches.machine import run

EARLIER_RELEASE = "38eb4a7d"


def is_optimised(binaries: Path) -> bool:
    """Only the profile `release` strips the table of symbols."""
    return ".symtab" not in run("readelf", "--section-headers", binaries / "tidepool-host")


def ask_for_path(*argv: str | Path) -> Path:
    return Path(subprocess.check_output(argv, text=True).strip())


def choose_builds(binaries: Path, before: Path | None) -> tuple[Path, Path] | None:
    """Returns the current programs and the earlier ones, unless their profiles would differ."""
    if before:
        return (binaries, before) if is_optimised(binaries) == is_optimised(before) else None
    # Releases are built with the profile `dev`.
    if binaries == Path(os.environ.get("CARGO_TARGET_DIR", ""), "release").resolve():
        binaries = ask_for_path(OPS / "lib/build", "quick")
    if is_optimised(binaries):
        return None
    return binaries, ask_for_path(OPS / "lib/build-release", EARLIER_RELEASE) / "bin"
