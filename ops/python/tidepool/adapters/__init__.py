"""Tidepool as the sandbox of agent harnesses. Each module needs its harness installed."""

from collections.abc import Sequence
from dataclasses import asdict

from .. import AsyncSandbox, Incident
from ..records import Json

MAX_OUTPUT_BYTES = 10 << 20
# The sandboxes of a harness that has crashed fall asleep after this time.
TTL_S = 15 * 60


def merge_output(argv: Sequence[str]) -> list[str]:
    """Wraps a command so that its errors go to stdout, in the order of writing."""
    return ["/bin/sh", "-c", 'exec "$@" 2>&1', "sh", *argv]


def describe_incidents(incidents: Sequence[Incident]) -> Json:
    """Returns the mask and its reasons as JSON, for the records of a harness."""
    masked = any(incident.masked for incident in incidents)
    return {"masked": masked, "incidents": [asdict(incident) for incident in incidents]}


async def adopt_sandbox(sandbox: AsyncSandbox) -> None:
    """Lets this process renew a sandbox that an earlier one has created."""
    if (await sandbox.describe()).lifetime:
        await sandbox.renew()
