"""The addresses of host daemons: unix sockets, or HOST:PORT with TLS.

`client.py` finds the endpoints. `api.py` and `connections.py` connect to them.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import httpx

from .errors import InvalidError
from .tokens import check_token, trust_authority
from .version import OWN_VERSION

DEFAULT_SOCKET = "/run/tidepool/host.sock"
DEFAULT_IDENTITY = "/etc/tidepool/user"
SERVER_NAME = "tidepool-host"
CONNECT_TIME_S = 3

# A dead machine closes no connection, and a command may be silent for hours. So TCP has to probe.
_PROBES = {"TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 5, "TCP_USER_TIMEOUT": 8000}
TCP_OPTIONS = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)] + [
    (socket.IPPROTO_TCP, getattr(socket, name), value)
    for name, value in _PROBES.items()
    if hasattr(socket, name)
]


class Endpoint:
    """One daemon and the open connections to it."""

    def __init__(self, address: str, identity: Path, token: str | None = None) -> None:
        self.address = address
        self.arguments = (address, identity.absolute(), token)
        """Another process makes the same endpoint from these."""
        self.headers = OWN_VERSION | ({"Tidepool-Token": token} if token else {})
        self.is_version_checked = False
        self._token = token
        self.tls: ssl.SSLContext | None = None
        if not address.startswith("/"):
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if token else load_identity(identity)
        self.url = parse_address(address) if self.tls else httpx.URL(f"http://{SERVER_NAME}")
        self._transports: dict[asyncio.AbstractEventLoop, httpx.AsyncHTTPTransport] = {}

    def _find_transport(self) -> httpx.AsyncHTTPTransport:
        """Gives each event loop its own connections, and so each forked process too."""
        loop = asyncio.get_running_loop()
        if loop not in self._transports:
            # The connections of a parent process stay open: closing them would disturb the parent.
            for ended in [other for other in list(self._transports) if other.is_closed()]:
                self._transports.pop(ended, None)
            self._transports[loop] = httpx.AsyncHTTPTransport(
                verify=self.tls or False,
                uds=None if self.tls else self.address,
                socket_options=TCP_OPTIONS if self.tls else None,
                limits=httpx.Limits(max_connections=None, max_keepalive_connections=32),
            )
        return self._transports[loop]

    async def close(self) -> None:
        if transport := self._transports.pop(asyncio.get_running_loop(), None):
            await transport.aclose()

    async def prepare_tls(self) -> None:
        if self._token and self.tls and not self.tls.cert_store_stats()["x509"]:
            await trust_authority(self.tls, self.url, self._token)

    async def send(self, request: httpx.Request) -> httpx.Response:
        await self.prepare_tls()
        request.headers.update(self.headers)
        request.extensions = {"sni_hostname": SERVER_NAME, "timeout": {"connect": CONNECT_TIME_S}}
        return await self._find_transport().handle_async_request(request)


def find_endpoints(
    hosts: str | Sequence[str] | None, identity: str | Path | None, token: str | None = None
) -> list[Endpoint]:
    """Completes the arguments from the environment, as the `tidepool` command does."""
    hosts = hosts or os.getenv("TIDEPOOL_HOSTS")
    hosts = hosts or [os.path.abspath(os.getenv("TIDEPOOL_SOCKET") or DEFAULT_SOCKET)]
    if token is None and identity is None:
        token = os.getenv("TIDEPOOL_TOKEN")
    if token is not None:
        token = check_token(token)
    identity = Path(identity or os.getenv("TIDEPOOL_IDENTITY") or DEFAULT_IDENTITY)
    addresses = hosts.split(",") if isinstance(hosts, str) else hosts
    return [Endpoint(address.strip(), identity, token) for address in addresses]


def parse_address(address: str) -> httpx.URL:
    with suppress(httpx.InvalidURL):
        url = httpx.URL(f"https://{address}")
        if url.host and url.path == "/" and (url.port or 0) < 1 << 16:
            return url
    raise InvalidError(f"{address!r} is neither HOST:PORT nor the path of a socket")


def load_identity(directory: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(directory / "ca.pem")
        context.load_cert_chain(directory / "client.pem", directory / "client.key")
    except OSError as error:
        raise InvalidError(
            f"cannot use the certificate in {directory}: {error}; set TIDEPOOL_TOKEN, or create "
            "one with `tidepool-store issue-client --role user`, and set TIDEPOOL_IDENTITY"
        ) from error
    return context
