"""The patch between two checkpoints, which `AsyncSandbox.make_patch` returns."""

import logging
from dataclasses import dataclass, field

from .errors import TidepoolError
from .records import Json


@dataclass(frozen=True)
class Patch:
    text: str
    """The input for `git apply`. Write it as UTF-8, without a translation of line ends."""
    files: int
    is_complete: bool
    """It holds every changed file and link that the call has selected."""
    left_out: dict[str, str] = field(hash=False)
    """The first 1000 changed paths that it lacks, each with a reason such as `too_large`."""
    has_newer_changes: bool = False
    """The running sandbox may have changes that could not be saved for this patch."""


def parse_patch(fields: Json, *, allow_partial: bool) -> Patch:
    left_out = {entry["path"]: entry["reason"] for entry in fields["left_out"]}
    if not (fields["is_complete"] or allow_partial):
        named = ", ".join(f"{path} ({reason})" for path, reason in list(left_out.items())[:10])
        raise TidepoolError(
            f"the patch lacks changed files: {named}; use `exclude`, or `allow_partial=True`"
        )
    if is_behind := fields.get("has_newer_changes", False):
        message = "the running sandbox may have newer changes, which this patch lacks"
        logging.getLogger("tidepool").warning(message)
    return Patch(fields["text"], fields["files"], fields["is_complete"], left_out, is_behind)
