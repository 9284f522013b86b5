"""Client for Tidepool: agent sandboxes that survive their host.

    with tidepool.Client() as client, client.create("debian") as sandbox:
        print(sandbox.exec("uname -a").text)

Layers, from the top: `adapters`, `sync`, `client`, `sandbox`, then `commands`, `files` and `ports`,
then `api`, `endpoints`. The logic is async, and `sync` runs it on a thread.
"""

from .client import AsyncClient
from .commands import AsyncCommand
from .errors import (
    CommandError,
    ConflictError,
    DeadSandboxError,
    InvalidError,
    NotFoundError,
    TidepoolError,
    UnavailableError,
)
from .files import AsyncFiles
from .records import ExecResult, Exit, FileEvent, FileInfo, ImageInfo, Output, SandboxInfo, Started
from .sandbox import AsyncSandbox
from .sync import Client, Command, Files, Sandbox

__all__ = [
    "AsyncClient",
    "AsyncCommand",
    "AsyncFiles",
    "AsyncSandbox",
    "Client",
    "Command",
    "CommandError",
    "ConflictError",
    "DeadSandboxError",
    "ExecResult",
    "Exit",
    "FileEvent",
    "FileInfo",
    "Files",
    "ImageInfo",
    "InvalidError",
    "NotFoundError",
    "Output",
    "Sandbox",
    "SandboxInfo",
    "Started",
    "TidepoolError",
    "UnavailableError",
]
