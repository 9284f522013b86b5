"""The files of a running sandbox.

Programs use this module as `sandbox.files`.
"""

import asyncio
import builtins
import io
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from pathlib import Path
from typing import IO, Any

from .api import Api, Retry, choose_key, make_key, read_lines, read_result
from .archives import pack_directory, unpack_directory
from .changes import Change
from .errors import TidepoolError, UnavailableError, check_size
from .handles import SandboxApi
from .records import FileEvent, FileInfo, Json, parse_record

CHUNK_BYTES = 1 << 20
# An unreadable file breaks a download as a dead host does, but every time.
MAX_BROKEN_DOWNLOADS = 5


class AsyncFiles:
    """A path is absolute, or starts at the working directory. Every change is a committed turn.

    With your own `key`, a change happens once even if your program starts again.
    """

    def __init__(
        self, api: SandboxApi, sandbox_id: str, user: str | None = None, service: str | None = None
    ) -> None:
        self._api = api
        self._sandbox_id = sandbox_id
        self._user = user
        self._service = service
        self._url = f"sandboxes/{sandbox_id}/files"

    def as_user(self, user: str | None) -> "AsyncFiles":
        """Returns the same files with the permissions of another user."""
        return AsyncFiles(self._api, self._sandbox_id, user, self._service)

    def in_service(self, service: str | None) -> "AsyncFiles":
        """Returns the files of a service of a group."""
        return AsyncFiles(self._api, self._sandbox_id, self._user, service)

    async def read(self, path: str, *, max_bytes: int | None = None) -> bytes:
        """Reads a file. More than `max_bytes` raise an `OSError` with `EFBIG`."""
        content = io.BytesIO()
        await self._receive_content(content, max_bytes, path=path)
        return content.getvalue()

    async def write(
        self, path: str, data: str | bytes, *, mode: int | None = None, key: str | None = None
    ) -> FileInfo:
        """Writes a file, and makes its parent directories."""
        content = io.BytesIO(data.encode() if isinstance(data, str) else data)
        return await self._send_content(content, key, path=path, mode=mode)

    async def upload(self, source: str | Path, path: str, *, key: str | None = None) -> FileInfo:
        """Streams a local file into the sandbox, with its permission bits."""
        mode = Path(source).stat().st_mode & 0o777
        with open(source, "rb") as content:
            return await self._send_content(content, key, path=path, mode=mode)

    async def download(
        self, path: str, target: str | Path, *, max_bytes: int | None = None
    ) -> None:
        """Streams a file out of the sandbox. A failure leaves `target` as it was."""
        with replace_file(Path(target)) as content:
            await self._receive_content(content, max_bytes, path=path)

    async def upload_dir(
        self, source: str | Path, path: str, *, key: str | None = None
    ) -> FileInfo:
        """Copies the entries of a local directory into `path`."""
        with tempfile.TemporaryFile() as archive:
            await asyncio.to_thread(pack_directory, Path(source), archive)
            return await self._send_content(archive, key, path=path, archive=True)

    async def download_dir(
        self, path: str, target: str | Path, *, max_bytes: int | None = None
    ) -> builtins.list[str]:
        """Copies the entries of `path` into `target`. Returns the names skipped as unsafe."""
        with tempfile.TemporaryFile() as archive:
            await self._receive_content(archive, max_bytes, path=path, archive=True)
            return await asyncio.to_thread(unpack_directory, archive, Path(target), max_bytes)

    async def stat(self, path: str) -> FileInfo:
        """Describes a file of any kind."""
        return parse_record(FileInfo, await self._get("stat", path=path))

    async def list(self, path: str = ".", *, depth: int = 1) -> builtins.list[FileInfo]:
        """Lists `depth` levels of a directory, sorted by path."""
        entries = await self._get("list", path=path, depth=depth)
        return [parse_record(FileInfo, entry) for entry in entries]

    async def make_dir(self, path: str, *, key: str | None = None) -> FileInfo:
        """Makes a directory and its parents. Fails if the path exists."""
        return parse_record(FileInfo, await self._change(key, op="make_dir", path=path))

    async def move(self, path: str, to: str, *, key: str | None = None) -> FileInfo:
        """Renames a file or directory. Replaces a file at `to`."""
        return parse_record(FileInfo, await self._change(key, op="move", path=path, to=to))

    async def remove(self, path: str, *, key: str | None = None) -> None:
        """Removes a file, or a directory with its entries. The path may be absent."""
        await self._change(key, op="remove", path=path)

    @asynccontextmanager
    async def watch(
        self, path: str, *, recursive: bool = False
    ) -> AsyncIterator[AsyncGenerator[FileEvent, None]]:
        """Gives the changes in a directory from the start of the `with` block on."""
        async with aclosing(self._follow_changes(path=path, recursive=recursive)) as events:
            await anext(events)
            yield events

    async def _follow_changes(self, **query: Any) -> AsyncGenerator[FileEvent, None]:
        """Yields `lost` whenever the watch is set up, also the first time."""
        url, params = f"{self._url}/watch", self._add_defaults(query)
        retry = Retry(self._api, self._sandbox_id)
        while True:
            async with retry, self._api.open("GET", url, params=params) as response:
                lines = read_lines(response)
                if await anext(lines, None) is not None:
                    retry.note_progress()
                    yield FileEvent("", "lost")
                async for line in lines:
                    for event in line:
                        yield parse_record(FileEvent, event)
                raise UnavailableError(f"the watch of {query['path']} ended")

    async def _receive_content(self, file: IO[bytes], max_bytes: int | None, **query: Any) -> None:
        url, params = f"{self._url}/content", self._add_defaults(query)
        with self._check_mask():
            await receive_content(self._api, url, params, file, max_bytes, needs=self._sandbox_id)

    @contextmanager
    def _check_mask(self) -> Iterator[None]:
        """A grader may score a missing file too, so the mask goes before that error."""
        try:
            yield
        except OSError:
            self._api.raise_if_masked()
            raise
        self._api.raise_if_masked()

    async def _send_content(self, file: IO[bytes], key: str | None, **query: Any) -> FileInfo:
        url, params = f"{self._url}/content", self._add_defaults(query | {"key": choose_key(key)})
        info = await send_content(self._api, url, params, file, Change(key), needs=self._sandbox_id)
        return parse_record(FileInfo, info)

    async def _get(self, action: str, **query: Any) -> Any:
        url, params = f"{self._url}/{action}", self._add_defaults(query)
        return await self._api.call("GET", url, params=params, needs=self._sandbox_id)

    async def _change(self, key: str | None, **fields: str) -> Any:
        body, change = self._add_defaults(fields | {"key": choose_key(key)}), Change(key)
        return await self._api.call(
            "POST", self._url, json=body, change=change, needs=self._sandbox_id
        )

    def _add_defaults(self, fields: Json) -> Json:
        fields = fields | {"user": self._user, "service": self._service}
        return {name: value for name, value in fields.items() if value is not None}


@contextmanager
def replace_file(target: Path) -> Iterator[IO[bytes]]:
    """Gives a new file, which takes the place of `target` unless the `with` block fails."""
    partial = target.with_name(f".tidepool-{make_key()}")
    partial.parent.mkdir(parents=True, exist_ok=True)
    try:
        with partial.open("xb") as content:
            yield content
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


async def receive_content(
    api: Api, url: str, params: Json, file: IO[bytes], max_bytes: int | None, *, needs: str = ""
) -> None:
    retry, downloads = Retry(api, needs), 0
    while downloads < MAX_BROKEN_DOWNLOADS:
        async with retry, api.open("GET", url, params=params) as response:
            retry.note_progress()
            downloads += 1
            file.seek(0)
            file.truncate()
            async for chunk in response.aiter_raw():
                check_size(params["path"], file.tell() + len(chunk), max_bytes)
                file.write(chunk)
            return
    raise TidepoolError(
        f"reading {params['path']} broke off {downloads} times; check that all of it is readable"
    )


async def send_content(
    api: Api, url: str, params: Json, file: IO[bytes], change: Change, *, needs: str = ""
) -> Any:
    retry = Retry(api, needs)
    file.seek(0)
    start = file.read(CHUNK_BYTES)
    while True:
        # The host writes a small file faster if it knows the length.
        content = start if len(start) < CHUNK_BYTES else read_chunks(file)
        request = api.open("PUT", url, params=params, content=content, change=change)
        async with retry, request as response:
            return await read_result(response)


async def read_chunks(file: IO[bytes]) -> AsyncIterator[bytes]:
    file.seek(0)
    while chunk := file.read(CHUNK_BYTES):
        yield chunk
