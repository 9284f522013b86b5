"""Byte streams whose directions end separately. The TLS of asyncio and httpx cannot do that.

`ports.py` uses them for forwarded ports.
"""

import asyncio
import ssl
from contextlib import suppress

from .endpoints import CONNECT_TIME_S, SERVER_NAME, TCP_OPTIONS, Endpoint

READ_BYTES = 256 << 10


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        """Returns the next bytes, or none at the end."""
        return await self._reader.read(READ_BYTES)

    async def write(self, data: bytes) -> None:
        self._writer.write(data)
        await self._writer.drain()

    def write_eof(self) -> None:
        self._writer.write_eof()

    def close(self) -> None:
        self._writer.close()


class TlsConnection(Connection):
    async def shake_hands(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=SERVER_NAME)
        self._has_ended = False
        while True:
            with suppress(ssl.SSLWantReadError):
                return self._tls.do_handshake()
            await super().write(self._outgoing.read())
            await self._receive_records()

    async def read(self) -> bytes:
        data = bytearray()
        while not data and not self._has_ended:
            await self._receive_records()
            # Decrypt all records now: `unwrap` fails if one is waiting.
            with suppress(ssl.SSLWantReadError):
                with suppress(ssl.SSLZeroReturnError):
                    while piece := self._tls.read(READ_BYTES):
                        data += piece
                self._has_ended = True
        return bytes(data)

    async def write(self, data: bytes) -> None:
        self._tls.write(data)
        await super().write(self._outgoing.read())

    def write_eof(self) -> None:
        with suppress(ssl.SSLWantReadError):
            self._tls.unwrap()
        self._writer.write(self._outgoing.read())

    async def _receive_records(self) -> None:
        if not (records := await super().read()):
            raise ConnectionResetError("the host closed the connection")
        self._incoming.write(records)


async def open_connection(endpoint: Endpoint) -> Connection:
    if endpoint.tls is None:
        return Connection(*await asyncio.open_unix_connection(endpoint.address))
    await endpoint.prepare_tls()
    async with asyncio.timeout(CONNECT_TIME_S):
        reader, writer = await asyncio.open_connection(endpoint.url.host, endpoint.url.port or 443)
        for option in TCP_OPTIONS:
            writer.get_extra_info("socket").setsockopt(*option)
        connection = TlsConnection(reader, writer)
        try:
            await connection.shake_hands(endpoint.tls)
        except BaseException:
            connection.close()
            raise
        return connection
