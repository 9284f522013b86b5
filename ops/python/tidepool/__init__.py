"""Client for Tidepool: agent sandboxes that survive their host.

    with tidepool.Client() as client, client.create("debian") as sandbox:
        print(sandbox.exec("uname -a").text)

Layers, from the top: `adapters`, `sync`, `client`, `builds`, `sandbox`, `volumes`, then `commands`,
`files`, `ports`, `logs`, `egress`, `forks`, `monitoring` and `renewals`, then `handles` and `api`,
then `watchdog`, `hosts`, `orphans` and `endpoints`. `sync` runs the async logic on a thread.
"""

from .client import AsyncClient
from .commands import AsyncCommand
from .egress import AsyncEgress, EgressPolicy, SecretInfo, TransactionInfo, WriteInfo
from .errors import (
    BuildError,
    CommandError,
    ConflictError,
    DeadSandboxError,
    DeniedError,
    InvalidError,
    MaskedError,
    NotFoundError,
    TidepoolError,
    UnavailableError,
)
from .files import AsyncFiles
from .incidents import Incident
from .logs import Log, LogEntry
from .monitoring import Condition, Event, EventPage, Health, MissedEventsError
from .patches import Patch
from .projects import Project
from .records import (
    AttachedVolume,
    ExecResult,
    Exit,
    FileEvent,
    FileInfo,
    ImageInfo,
    Lifetime,
    Output,
    ReadyInfo,
    RestoreInfo,
    SandboxInfo,
    ServiceStatus,
    Started,
    TurnInfo,
)
from .sandbox import AsyncSandbox
from .sync import Client, Command, Egress, Files, Sandbox, Volume
from .version import __version__ as __version__
from .volumes import AsyncVolume, VolumeEntry, VolumeInfo

__all__ = [
    "AsyncClient",
    "AsyncCommand",
    "AsyncEgress",
    "AsyncFiles",
    "AsyncSandbox",
    "AsyncVolume",
    "AttachedVolume",
    "BuildError",
    "Client",
    "Command",
    "CommandError",
    "Condition",
    "ConflictError",
    "DeadSandboxError",
    "DeniedError",
    "Egress",
    "EgressPolicy",
    "Event",
    "EventPage",
    "ExecResult",
    "Exit",
    "FileEvent",
    "FileInfo",
    "Files",
    "Health",
    "ImageInfo",
    "Incident",
    "InvalidError",
    "Lifetime",
    "Log",
    "LogEntry",
    "MaskedError",
    "MissedEventsError",
    "NotFoundError",
    "Output",
    "Patch",
    "Project",
    "ReadyInfo",
    "RestoreInfo",
    "Sandbox",
    "SandboxInfo",
    "SecretInfo",
    "ServiceStatus",
    "Started",
    "TidepoolError",
    "TransactionInfo",
    "TurnInfo",
    "UnavailableError",
    "Volume",
    "VolumeEntry",
    "VolumeInfo",
    "WriteInfo",
]
