"""The values that calls return. `proto/src/api.rs` describes their fields.

The client builds them from a host's JSON, and programs import them from `tidepool`.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal, TypeVar

T = TypeVar("T")
Json = dict[str, Any]
Stream = Literal["stdout", "stderr"]

_get_signature = cache(inspect.signature)


def parse_record(record: Callable[..., T], fields: Json) -> T:
    """Builds a record from JSON. Unknown fields are dropped, and absent ones are None."""
    return record(**{name: fields.get(name) for name in _get_signature(record).parameters})


@dataclass(frozen=True)
class ImageInfo:
    name: str
    bytes: int
    files: int
    digest: str | None = None
    """That of its manifest, if it was pulled."""
    platform: str | None = None
    user: str | None = None
    cwd: str | None = None
    env: list[str] | None = field(default=None, hash=False)
    entrypoint: list[str] | None = field(default=None, hash=False)
    cmd: list[str] | None = field(default=None, hash=False)
    notes: list[str] | None = field(default=None, hash=False)
    """Warnings about parts of its source that were left out or changed."""
    health_check: Json | None = field(default=None, hash=False)
    """Its `HEALTHCHECK`, as the API has it."""


OnExpiry = Literal["sleep", "remove"]


@dataclass(frozen=True)
class Lifetime:
    """A sandbox expires `ttl_s` seconds after `renewed_ms`, at the earliest."""

    ttl_s: int
    on_expiry: OnExpiry
    renewed_ms: int


@dataclass(frozen=True)
class AttachedVolume:
    """A volume or an image in a sandbox. The changes of a `copy` do not reach the volume."""

    name: str
    path: str
    access: Literal["write", "read", "copy", "image"]


@dataclass(frozen=True)
class SandboxInfo:
    id: str
    name: str
    image: str
    state: Literal["running", "paused", "dead", "starting"]
    host: str | None
    turn: int
    checkpoint: str | None
    created_ms: int
    capture_error: str | None
    stranded: str | None
    diverged: str | None = None
    asleep_since_ms: int | None = None
    placement: str | None = None
    """Why it is on its host."""
    lifetime: Lifetime | None = None
    labels: dict[str, str] = field(default_factory=dict, hash=False)
    volumes: tuple[AttachedVolume, ...] = ()

    @property
    def needs_restore(self) -> bool:
        """The sandbox was stopped or killed, and no host will start it unasked."""
        return self.state == "dead" and self.stranded is None and self.asleep_since_ms is None


def parse_sandbox(fields: Json) -> SandboxInfo:
    lifetime = fields.get("lifetime")
    volumes = tuple(parse_record(AttachedVolume, volume) for volume in fields.get("volumes", ()))
    parsed = {"lifetime": lifetime and parse_record(Lifetime, lifetime), "volumes": volumes}
    return parse_record(SandboxInfo, {"labels": {}} | fields | parsed)


@dataclass(frozen=True)
class ReadyInfo:
    """The instances of a checkpoint that wait for forks and for a rollback."""

    checkpoint: str
    forks: int
    rollback: bool
    shortfall: str | None
    """Why fewer instances wait than the request asked for."""


@dataclass(frozen=True)
class ServiceStatus:
    """The program of a service of a group."""

    name: str
    is_running: bool
    code: int | None
    """How it ended, as in a shell: 128 + N after signal N."""
    output: str
    """The end of its output and of its error output."""


def parse_service(fields: Json) -> ServiceStatus:
    status = fields.get("exit") or {}
    code = 128 + status["signal"] if "signal" in status else status.get("code")
    return parse_record(ServiceStatus, fields | {"code": code})


@dataclass(frozen=True)
class FileInfo:
    path: str
    kind: Literal["file", "directory", "other"]
    bytes: int
    mode: int
    owner: str
    group: str
    modified_ms: int
    link: str | None


@dataclass(frozen=True)
class FileEvent:
    """A change in a watched directory. After `lost`, list the directory again."""

    path: str
    kind: Literal["created", "written", "removed", "moved", "metadata", "lost"]


@dataclass(frozen=True)
class Started:
    """The command's output begins. If this comes again, the output before it is void."""

    pid: int | None
    output_changed: bool = field(default=False, kw_only=True)
    """The command goes on from a checkpoint, but prints other output than it had."""


@dataclass(frozen=True)
class Output:
    stream: Stream
    data: bytes


@dataclass(frozen=True)
class Exit:
    """The command has ended, and its turn is committed."""

    code: int
    """As in a shell: 128 + N after signal N, and 124 after a time-out."""
    timed_out: bool
    truncated: bool
    """Some output is missing."""
    checkpoint: str
    """The state of the sandbox after the command: an id, or `@N` if the checkpoint follows."""
    diverged: str | None = field(default=None, kw_only=True)
    """An earlier command ran again after a restore, with another result than it had returned."""
    egress: tuple[str, ...] = field(default=(), kw_only=True)
    """Requests to the outside that were refused, replayed or left in doubt."""
    output_changed: bool = field(default=False, kw_only=True)
    """The command ran again, and its output does not begin with the output of the first run."""


ExecEvent = Started | Output | Exit


@dataclass(frozen=True)
class ExecResult(Exit):
    stdout: bytes
    stderr: bytes

    @property
    def text(self) -> str:
        return self.stdout.decode(errors="replace")

    @property
    def error_text(self) -> str:
        return self.stderr.decode(errors="replace")
