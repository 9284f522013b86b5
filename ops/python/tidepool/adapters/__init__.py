"""Tidepool as the sandbox of agent harnesses. Each module needs its harness installed."""

from collections.abc import Sequence

MAX_OUTPUT_BYTES = 10 << 20


def merge_output(argv: Sequence[str]) -> list[str]:
    """Wraps a command so that its errors go to stdout, in the order of writing."""
    return ["/bin/sh", "-c", 'exec "$@" 2>&1', "sh", *argv]
