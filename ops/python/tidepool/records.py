"""The values that calls return. `proto/src/api.rs` describes their fields.

The client builds them from a host's JSON, and programs import them from `tidepool`.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal, TypeVar

from .incidents import Incident, parse_incidents

T = TypeVar("T")
Json = dict[str, Any]
Stream = Literal["stdout", "stderr"]
Resolution = Literal["repeat", "done"]

_get_signature = cache(inspect.signature)


def parse_record(record: Callable[..., T], fields: Json) -> T:
    """Builds a record from JSON. Unknown fields are dropped, and absent ones have their default.

    That is None for a field without a default.
    """
    known = _get_signature(record).parameters.values()
    names = [one.name for one in known if one.name in fields or one.default is one.empty]
    return record(**{name: fields.get(name) for name in names})


def detail(default: T) -> T:
    """Declares a field that does not count in comparisons."""
    return field(default=default, kw_only=True, compare=False)


def freeze_lists(fields: Json) -> Json:
    return {name: tuple(v) if isinstance(v, list) else v for name, v in fields.items()}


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
    start_interval_ms: int | None = None
    """That field of its `HEALTHCHECK`."""
    stop_signal: str | None = None
    volumes: list[str] | None = field(default=None, hash=False)
    """The paths of its `VOLUME`s."""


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
class WriteInfo:
    number: int
    time_ms: int
    method: str
    host: str
    port: int
    path: str
    state: Literal["unknown", "answered", "not_sent", "deferred", "opaque"]
    status: int | None
    resolution: Resolution | None
    unseen: bool | None
    """The sandbox was restored to a state before this write, and has not repeated it."""
    summary: str | None = None
    """The operation and the subject that its query and body name."""
    waiting: str | None = None
    """Why it waits for a decision, if it does."""


def parse_writes(writes: list[Json]) -> list[WriteInfo]:
    return [parse_record(WriteInfo, write) for write in writes]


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
    lacks_processes: str | None = detail(None)
    """Why the newest checkpoint has only the files, although processes lived."""
    processes_lost: str | None = detail(None)
    """Why the last restore on this host left processes behind."""
    identity_lost: str | None = detail(None)
    """Why restored processes may not recognise their files."""
    programs_at_risk: str | None = detail(None)
    """The programs that may go wrong after the last restore, with the reasons."""
    oom_kills: int = detail(0)
    """Processes that the kernel killed for lack of memory while the sandbox lived on."""
    epoch: int | None = detail(None)
    """It grows with each restore, rollback, move and failover."""
    last_death: Json | None = detail(None)
    arrival: Json | None = detail(None)
    """How the sandbox came to its present host, after a move or a failover."""
    limits: Json | None = detail(None)
    own_size: bool = detail(False)
    """Its programs count its limits as the size of their machine."""
    memory_limit_raised: bool = detail(False)
    checkpoint_bytes: int = detail(0)
    isolation: Literal["container", "vm"] = detail("container")
    durability: Literal["committed", "journaled"] = detail("committed")
    skip_untouched_servers: bool = detail(False)
    agent: str | None = detail(None)
    model_at: tuple[str, ...] = detail(())
    domain: str | None = detail(None)
    needs: tuple[str, ...] = detail(())
    ignore: tuple[str, ...] = detail(())
    not_covered: tuple[str, ...] = detail(())
    """State that no checkpoint covers, such as a mounted directory of the host."""
    warnings: tuple[str, ...] = detail(())
    """A sentence for each of its options that has no effect on its kind of sandbox."""
    retention_labels: dict[str, str] | None = detail(None)
    services: tuple[Json, ...] = detail(())
    waiting_writes: tuple[WriteInfo, ...] = detail(())
    activity: Json | None = detail(None)
    main_command: Json | None = detail(None)
    """The key and the exit code of the command of `tidepool run -d`."""
    mask: tuple[Incident, ...] | None = detail(None)
    """The incidents that mask its state. None if that is unknown, as when the host could not look
    in time. A trainer then drops the episode."""
    owner: str | None = detail(None)
    """It changes with each `take_over`."""
    lost_ms: int | None = detail(None)
    """The time for which hosts have kept it from its work, or its requests from their responses."""

    @property
    def is_asleep(self) -> bool:
        """The next call that needs the sandbox wakes it. Its `state` is `dead` until then."""
        return self.asleep_since_ms is not None

    @property
    def needs_restore(self) -> bool:
        """The sandbox was stopped or killed, and no host will start it unasked."""
        return self.state == "dead" and self.stranded is None and self.asleep_since_ms is None


def parse_sandbox(fields: Json) -> SandboxInfo:
    lifetime = fields.get("lifetime")
    volumes = tuple(parse_record(AttachedVolume, volume) for volume in fields.get("volumes", ()))
    parsed = {"lifetime": lifetime and parse_record(Lifetime, lifetime), "volumes": volumes}
    parsed["waiting_writes"] = tuple(parse_writes(fields.get("waiting_writes", [])))
    parsed["mask"] = parse_incidents(fields, "mask") if "mask" in fields else None
    return parse_record(SandboxInfo, freeze_lists(fields) | parsed)


@dataclass(frozen=True)
class RestoreInfo:
    """The outcome of a fork, a rollback or a restore."""

    sandbox: SandboxInfo
    checkpoint: str
    turn: int
    processes_restored: int
    processes_lost: str | None
    """Why processes that lived at the checkpoint are missing."""
    ready_for_ms: int | None
    """The time for which a ready instance had waited. Its clocks have advanced by this time."""
    salvaged: Json | None
    """The losses of a checkpoint that lacked chunks."""
    duration_ms: int
    fetch_ms: int
    fetched_bytes: int
    contents_verified: bool = False
    writes_not_undone: tuple[WriteInfo, ...] = ()
    incidents: tuple[Incident, ...] = ()
    """The incidents of the restored state. The next command's result repeats them."""
    masked: bool = False


def parse_restore(fields: Json) -> RestoreInfo:
    writes = tuple(parse_writes(fields.get("writes_not_undone", [])))
    parsed = {"sandbox": parse_sandbox(fields["sandbox"]), "writes_not_undone": writes}
    return parse_record(RestoreInfo, fields | parsed | {"incidents": parse_incidents(fields)})


@dataclass(frozen=True)
class TurnInfo:
    """The turn that a command has ended."""

    turn: int
    key: str
    command: str
    started_ms: int
    ended_ms: int
    verdict: Literal["clean", "files", "processes", "full"]
    record_bytes: int
    stats: Json = field(hash=False, repr=False)
    evidence: Json = field(hash=False, repr=False)
    """The reasons for the verdict."""
    checkpoint_follows: bool = False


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
    replayed: bool = field(default=False, kw_only=True, compare=False)
    """The command does not run: the recorded result of its key follows."""
    resumed: bool = field(default=False, kw_only=True, compare=False)
    """The command was started before, and goes on."""
    inherited: bool = field(default=False, kw_only=True, compare=False)
    """The command was started before this sandbox was forked."""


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
    replayed: bool = field(default=False, kw_only=True, compare=False)
    """This is the recorded result of an earlier request with the same key."""
    turn: TurnInfo | None = field(default=None, kw_only=True, compare=False)
    incidents: tuple[Incident, ...] = field(default=(), kw_only=True, compare=False)
    """The incidents of this command, and those of the sandbox since the last result."""
    masked: bool = field(default=False, kw_only=True, compare=False)
    """An incident may have changed the result. A trainer leaves such an episode out."""
    mask: tuple[Incident, ...] = field(default=(), kw_only=True, compare=False)
    """The incidents that mask the sandbox's state, also those that earlier results have told."""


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
