"""Runs the manual's start-up scripts twice without a machine. They must write the same settings."""

import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from texts import CHECKOUT, extract_script, read_texts

# No program of this machine is installed, fetched or started.
IDLE_PROGRAMS = "curl() { :; }; sh() { :; }; systemctl() { :; }\n"


def read_settings(script: str, directory: Path) -> dict[str, dict[str, object]]:
    script = script.replace("/etc/tidepool", str(directory))
    subprocess.run(["bash", "-c", IDLE_PROGRAMS + script], check=True, stdout=subprocess.DEVNULL)
    return {file.name: tomllib.loads(file.read_text()) for file in directory.glob("*.toml")}


def check_text(text: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        first, second = (read_settings(extract_script(text), Path(directory)) for _ in range(2))
    if not first or first != second:
        sys.exit(f"the second boot has other settings than the first: {first}, {second}")
    for name, settings in first.items():
        sample = (CHECKOUT / "ops/packaging" / name).read_text()
        if unknown := [key for key in settings if f"{key} = " not in sample]:
            sys.exit(f"{name} has no keys {unknown}")


if __name__ == "__main__":
    for_store, for_spot = read_texts()
    check_text(for_store)
    check_text(for_spot)
