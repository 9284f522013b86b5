"""The entry point: manages images, and creates and finds sandboxes.

Async programs create an `AsyncClient`. `sync.py` wraps it for blocking ones.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, Self
from urllib.parse import quote

from .api import Api, make_key
from .commands import format_env
from .endpoints import find_endpoints
from .records import ImageInfo, SandboxInfo, parse_record
from .sandbox import AsyncSandbox, make_name

RETRY_TIME_S = 120


class AsyncClient:
    """Talks to a host or a cluster, within one event loop.

    `hosts` are socket paths or HOST:PORT. Default: TIDEPOOL_HOSTS, then TIDEPOOL_SOCKET.
    `identity` is the directory of the client certificate. Default: TIDEPOOL_IDENTITY.
    A failed request is repeated on the next host for `retry_for` seconds.
    """

    def __init__(
        self,
        hosts: str | Sequence[str] | None = None,
        *,
        identity: str | Path | None = None,
        retry_for: float = RETRY_TIME_S,
    ) -> None:
        self._api = Api(find_endpoints(hosts, identity), retry_for)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Sandboxes run on."""
        for endpoint in self._api.endpoints:
            await endpoint.transport.aclose()

    async def create(
        self,
        image: str,
        *,
        name: str = "",
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
        network: bool = False,
        memory_bytes: int | None = None,
        disk_bytes: int | None = None,
        pids: int | None = None,
        ignore: Sequence[str] = (),
        durability: Literal["committed", "journaled"] = "committed",
    ) -> AsyncSandbox:
        """Starts a sandbox. `cwd`, `env` and `user` are the defaults of its commands.

        Makes `cwd` if the image lacks it. `network` allows connections to public addresses.
        Changes of paths that match `ignore`, in gitignore syntax, alone need no checkpoint.

        With the durability `journaled`, a result returns before its checkpoint. If the host dies
        in between, the command runs again, and the next result has `diverged` if that went
        differently.
        """
        request = {
            "image": image,
            "name": name or make_name("sandbox"),
            "cwd": cwd,
            "env": format_env(env),
            "user": user,
            "network": network,
            "memory_bytes": memory_bytes,
            "disk_bytes": disk_bytes,
            "pids": pids,
            "ignore": list(ignore),
            "key": make_key(),
        }
        if durability != "committed":
            request["durability"] = durability
        sandbox = AsyncSandbox(self._api, await self._api.call("POST", "sandboxes", json=request))
        if cwd:
            await sandbox.exec(["mkdir", "-p", cwd], cwd="/", user="0")
        return sandbox

    async def get(self, name: str) -> AsyncSandbox:
        """Finds a sandbox by its name or id."""
        info = await self._api.call("GET", f"sandboxes/{quote(name, safe='')}")
        return AsyncSandbox(self._api, info)

    async def list_sandboxes(self) -> list[SandboxInfo]:
        """Lists the sandboxes of all hosts, oldest first."""
        sandboxes = await self._api.call("GET", "sandboxes")
        return [parse_record(SandboxInfo, info) for info in sandboxes]

    async def import_image(self, name: str, source: str | Path) -> ImageInfo:
        """Imports a directory, a tar or an OCI layout. `source` is a path on the host."""
        request = {"name": name, "source": str(Path(source).absolute())}
        return parse_record(ImageInfo, await self._api.call("POST", "images", json=request))

    async def list_images(self) -> list[ImageInfo]:
        """Lists the imported images."""
        return [parse_record(ImageInfo, info) for info in await self._api.call("GET", "images")]
