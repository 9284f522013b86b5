"""The options and the environment that the benches share."""

import argparse
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from benches.machine import BenchError

CACHE = Path(os.environ.get("TIDEPOOL_CACHE", Path.home() / ".cache/tidepool"))


def choose_from(known: list[str]) -> Callable[[str], list[str]]:
    def parse_names(text: str) -> list[str]:
        names = list(dict.fromkeys(text.split(",")))
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {', '.join(known)}")
        return names

    return parse_names


def find_directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is no directory")
    return Path(text).resolve()


def choose_programs() -> None:
    """Gives the baseline and every daemon the same runc and CRIU, and no user's settings."""
    os.environ["PATH"] = f"{CACHE / 'runc'}:{CACHE / 'criu'}:{os.environ['PATH']}"
    for name in [name for name in os.environ if name.startswith("TIDEPOOL_")]:
        del os.environ[name]
    for program in ("runc", "criu"):
        path = shutil.which(program)
        if not path:
            raise BenchError(f"{program} is missing: run ops/setup")
        os.environ[f"TIDEPOOL_{program.upper()}"] = path
