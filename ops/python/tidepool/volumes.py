"""A directory with a name, which outlives sandboxes.

Programs get one from `client.create_volume` or `client.get_volume`.
"""

import asyncio
import builtins
import io
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Literal
from urllib.parse import quote

from .api import Api
from .changes import Change, digest_file
from .errors import NotFoundError
from .files import receive_content, replace_file, send_content
from .records import Json, parse_record


@dataclass(frozen=True)
class VolumeInfo:
    name: str
    created_ms: int
    bytes: int | None
    """None while it has a writer, and so is `files`."""
    files: int | None
    writer: str | None
    """The name of the sandbox that writes it."""


@dataclass(frozen=True)
class VolumeEntry:
    path: str
    kind: Literal["file", "directory", "other"]
    bytes: int
    mode: int
    uid: int
    gid: int
    modified_ms: int
    link: str | None


def parse_volume(fields: Json) -> VolumeInfo:
    return parse_record(VolumeInfo, fields | {"writer": fields.get("writer", {}).get("sandbox")})


def locate_volume(name: str) -> str:
    # A name of dots alone would be taken for a relative path.
    return "volumes/" + quote(name, safe="").replace(".", "%2E")


def format_mounts(volumes: Mapping[str, str]) -> list[Json]:
    return [
        {"path": path, "name": name.removesuffix(":ro"), "read_only": name.endswith(":ro")}
        for path, name in volumes.items()
    ]


class AsyncVolume:
    """A path starts at the top of the volume, and no symbolic link is followed.

    A read gives the files that were last committed. While the volume has a writer, each change is
    a turn of that sandbox.
    """

    def __init__(self, api: Api, name: str) -> None:
        self.name = name
        self._api = api
        self._url = locate_volume(name)

    async def describe(self) -> VolumeInfo:
        return parse_volume(await self._api.call("GET", self._url))

    async def read(self, path: str, *, max_bytes: int | None = None) -> bytes:
        """Reads a file. More than `max_bytes` raise an `OSError` with `EFBIG`."""
        content = io.BytesIO()
        await self._receive_content(path, content, max_bytes)
        return content.getvalue()

    async def download(self, path: str, target: str | Path) -> None:
        """Streams a file out of the volume. A failure leaves `target` as it was."""
        with replace_file(Path(target)) as content:
            await self._receive_content(path, content, None)

    async def write(
        self, path: str, data: str | bytes, *, mode: int | None = None, key: str | None = None
    ) -> VolumeEntry:
        """Writes a file, and makes its parent directories."""
        content = io.BytesIO(data.encode() if isinstance(data, str) else data)
        return await self._send_content(path, content, mode, key)

    async def upload(self, source: str | Path, path: str, *, key: str | None = None) -> VolumeEntry:
        """Streams a local file into the volume, with its permission bits."""
        with open(source, "rb") as content:
            return await self._send_content(path, content, Path(source).stat().st_mode & 0o777, key)

    async def list(self, path: str = "/", *, depth: int = 1) -> builtins.list[VolumeEntry]:
        """Lists `depth` levels of a directory, sorted by path."""
        query = {"path": path, "depth": depth}
        entries = await self._api.call("GET", f"{self._url}/files/list", params=query)
        return [parse_record(VolumeEntry, entry) for entry in entries]

    async def remove_path(self, path: str, *, key: str | None = None) -> None:
        """Removes a file, or a directory with its entries. The path may be absent."""
        try:
            await self._api.call(
                "POST",
                f"{self._url}/files",
                json={"op": "remove", "path": path},
                change=Change(key, path),
            )
        except NotFoundError:
            await self.describe()

    async def remove(self, *, force: bool = False, key: str | None = None) -> None:
        """Deletes the volume, which may be gone already. With `force`, a writer keeps its files."""
        with suppress(NotFoundError):
            await self._api.call(
                "DELETE", self._url, params={"force": force}, change=Change(key, force)
            )

    async def _receive_content(self, path: str, file: IO[bytes], max_bytes: int | None) -> None:
        url = f"{self._url}/files/content"
        await receive_content(self._api, url, {"path": path}, file, max_bytes)

    async def _send_content(
        self, path: str, file: IO[bytes], mode: int | None, key: str | None
    ) -> VolumeEntry:
        query: Json = {"path": path, "force": True} | ({} if mode is None else {"mode": mode})
        change = Change(key, [query, key and await asyncio.to_thread(digest_file, file)])
        entry = await send_content(self._api, f"{self._url}/files/content", query, file, change)
        return parse_record(VolumeEntry, entry)
