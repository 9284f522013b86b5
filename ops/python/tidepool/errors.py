"""The errors of calls. A refusal by the sandbox's file system is a plain `OSError` instead.

The client raises them, and programs import them from `tidepool`.
"""

import errno

from .incidents import Incident
from .records import ExecResult, Json


class TidepoolError(Exception):
    """A call failed."""

    reason: str | None = None
    """What became of the sandbox or its host, such as `moved`, `dead` or `out_of_memory`.

    None if the error is not from a host, or has no such reason.
    """


class InvalidError(TidepoolError):
    """The request is wrong, and a retry fails again."""


class NotFoundError(TidepoolError):
    """The sandbox, image, checkpoint or command does not exist."""


class ConflictError(TidepoolError):
    """The request conflicts with existing state, such as a name in use."""


class DeniedError(TidepoolError):
    """The caller may not do this. `reason` tells of a token that has ended, and of a quota."""


class UnavailableError(TidepoolError):
    """No host carried out the request in time. It may still have taken effect."""


class DeadSandboxError(UnavailableError):
    """The sandbox was stopped or killed, or ran out of memory. `restore()` brings it back."""


class BuildError(TidepoolError):
    """A command of a Dockerfile failed. The message ends with its last output."""


class CommandError(TidepoolError):
    """A command that ran with `check=True` failed."""

    def __init__(self, result: ExecResult) -> None:
        super().__init__(result)
        self.result = result

    def __str__(self) -> str:
        return f"the command ended with status {self.result.code}: {self.result.error_text[-2000:]}"


class MaskedError(TidepoolError):
    """A machine may have changed the sandbox's results. Only `raise_on_mask` raises this."""

    def __init__(self, sandbox: str, incidents: tuple[Incident, ...]) -> None:
        super().__init__(sandbox, incidents)
        self.incidents = incidents

    def __str__(self) -> str:
        reasons = "; ".join(incident.message for incident in self.incidents)
        return f"the results of sandbox {self.args[0]} are masked: {reasons}"


ERRORS_BY_KIND = {
    "invalid": InvalidError,
    "not_found": NotFoundError,
    "conflict": ConflictError,
    "denied": DeniedError,
    "unavailable": UnavailableError,
    "fenced": UnavailableError,
}


def parse_error(error: Json) -> Exception:
    if error.get("errno"):
        return OSError(error["errno"], error["message"])
    parsed = ERRORS_BY_KIND.get(error["kind"], TidepoolError)(error["message"])
    parsed.reason = error.get("reason")
    return parsed


def check_size(path: str, size: int, max_bytes: int | None) -> None:
    if max_bytes is not None and size > max_bytes:
        raise OSError(errno.EFBIG, f"Larger than the limit of {max_bytes} bytes", path)
