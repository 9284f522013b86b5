"""Tidepool as the sandbox of agent harnesses. Each module needs its harness installed."""

from collections.abc import Sequence
from dataclasses import asdict

from .. import AsyncSandbox, Incident
from ..records import Json

MAX_OUTPUT_BYTES = 10 << 20
# The sandboxes of a harness that has crashed fall asleep after this time.
TTL_S = 15 * 60
# The exit code of a command that could not start, as in a shell.
CANNOT_START = 126

# Only the variable has the script, so that `pgrep -f` and `pkill -f` do not find the waiting shell.
HIDE_SCRIPT = 'export TIDEPOOL_SCRIPT="$2"; wait="$1"; shift 2; exec /bin/sh -c "$wait" sh "$@"'
WAIT_FOR_SESSION = """exec 2>/dev/null
(set -- "$@" "$TIDEPOOL_SCRIPT"; unset TIDEPOOL_SCRIPT; exec $(command -v setsid) "$@" 2>&1)
exit"""


def merge_output(argv: Sequence[str]) -> list[str]:
    """Wraps a command so that its errors go to stdout, in the order of writing."""
    return ["/bin/sh", "-c", 'exec "$@" 2>&1', "sh", *argv]


def outlive_time_limit(shell: Sequence[str], script: str) -> list[str]:
    """Like `merge_output`, but a time limit ends only the wait, as when it kills `docker exec`.

    A limit kills the command's session, so the script gets its own, if the image has `setsid`.
    """
    return ["/bin/sh", "-c", HIDE_SCRIPT, "sh", WAIT_FOR_SESSION, script, *shell]


def translate_newlines(text: str) -> str:
    """Does the same as a pipe that Python reads as text."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def describe_incidents(incidents: Sequence[Incident]) -> Json:
    """Returns the mask and its reasons as JSON, for the records of a harness."""
    masked = any(incident.masked for incident in incidents)
    return {"masked": masked, "incidents": [asdict(incident) for incident in incidents]}


async def adopt_sandbox(sandbox: AsyncSandbox) -> None:
    """Lets this process renew a sandbox that an earlier one has created."""
    if (await sandbox.describe()).lifetime:
        await sandbox.renew()
