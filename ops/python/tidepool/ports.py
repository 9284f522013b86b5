"""Forwards a local port to a port in a sandbox.

`AsyncSandbox.forward_port` uses this module.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from urllib.parse import quote

from .api import Retry, parse_failure
from .connections import Connection, open_connection
from .endpoints import SERVER_NAME, Endpoint
from .errors import TidepoolError, UnavailableError
from .handles import SandboxApi

log = logging.getLogger("tidepool")


class PortForwarder:
    """Opens a tunnel for each local connection, so new ones follow the sandbox to its next host."""

    def __init__(
        self, api: SandboxApi, sandbox_id: str, port: int, service: str | None = None
    ) -> None:
        self._api = api
        self._sandbox_id = sandbox_id
        self._port = port
        self._query = f"?service={quote(service, safe='')}" if service else ""
        self._relays: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def listen(self, local_port: int) -> AsyncIterator[int]:
        server = await asyncio.start_server(self._start_relay, "127.0.0.1", local_port)
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            server.close()
            for relay in self._relays:
                relay.cancel()
            await asyncio.gather(*self._relays, return_exceptions=True)

    def _start_relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relay = asyncio.create_task(self._relay_bytes(Connection(reader, writer)))
        self._relays.add(relay)
        relay.add_done_callback(self._relays.discard)
        relay.add_done_callback(lambda _: writer.close())

    async def _relay_bytes(self, local: Connection) -> None:
        try:
            remote, first_bytes = await self._open_tunnel()
            with closing(remote):
                await local.write(first_bytes)
                async with asyncio.TaskGroup() as group:
                    group.create_task(copy_bytes(local, remote))
                    group.create_task(copy_bytes(remote, local))
        except* TidepoolError as errors:
            log.warning("cannot forward to port %d: %s", self._port, errors.exceptions[0])
        except* OSError as errors:
            log.debug("connection to port %d broke: %s", self._port, errors.exceptions[0])

    async def _open_tunnel(self) -> tuple[Connection, bytes]:
        path = f"/v1/sandboxes/{self._sandbox_id}/ports/{self._port}{self._query}"
        retry = Retry(self._api, self._sandbox_id)
        while True:
            async with retry:
                try:
                    endpoint = self._api.endpoints[0]
                    upgrade = request_upgrade(endpoint, path, self._api.list_headers())
                    return await self._api.watchdog.wait(endpoint, upgrade)
                except OSError as error:
                    raise UnavailableError(repr(error)) from error


async def request_upgrade(
    endpoint: Endpoint, path: str, further: dict[str, str]
) -> tuple[Connection, bytes]:
    """Returns the upgraded connection, and the bytes that came with the answer."""
    headers = f"Host: {SERVER_NAME}\r\nConnection: upgrade\r\nUpgrade: tcp\r\n"
    named = [*endpoint.headers.items(), *further.items()]
    headers += "".join(f"{name}: {value}\r\n" for name, value in named)
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(closing(await open_connection(endpoint)))
        await connection.write(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
        answer = b""
        while b"\r\n\r\n" not in answer:
            if not (data := await connection.read()):
                raise UnavailableError("the host closed the connection")
            answer += data
        head, _, rest = answer.partition(b"\r\n\r\n")
        if int(head.split()[1]) != 101:
            raise await read_refusal(connection, head, rest)
        on_failure.pop_all()
    return connection, rest


async def read_refusal(connection: Connection, head: bytes, body: bytes) -> TidepoolError:
    """Keeps the host's reason, which tells a dead sandbox from one that is on its way."""
    status = int(head.split()[1])
    length = re.search(rb"(?im)^content-length: *(\d+)", head)
    while length and len(body) < int(length[1]) and (data := await connection.read()):
        body += data
    kind = UnavailableError if status == 503 else TidepoolError
    error = kind(f"the host answered with status {status}: {body.decode(errors='replace')}")
    error.reason = getattr(parse_failure(status, body), "reason", None)
    return error


async def copy_bytes(source: Connection, target: Connection) -> None:
    while data := await source.read():
        await target.write(data)
    target.write_eof()
