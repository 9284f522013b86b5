"""The daemon's API over its socket, with a time for each response.

The Python client would add its retries and an event loop to the figures.
"""

import base64
import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benches.machine import BenchError, now_ms

TIMEOUT_S = 900


class UnavailableError(BenchError):
    """Another try of the request may work."""


@dataclass(frozen=True)
class Turn:
    """A command that succeeded. The times are readings of `now_ms`."""

    output: str
    began_ms: float
    responded_ms: float
    """The arrival of its first output; without output, of its exit status."""
    committed_ms: float
    info: dict[str, Any]


class Api:
    def __init__(self, socket_path: Path) -> None:
        self.socket_path = socket_path
        self.pid = 0

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.connect(str(self.socket_path))
        except OSError:
            connection.close()
            raise
        connection.settimeout(TIMEOUT_S)
        return connection

    @contextmanager
    def open(self, method: str, path: str, body: object) -> Iterator[http.client.HTTPResponse]:
        """Sends a request whose body is a file, JSON or nothing."""
        with closing(http.client.HTTPConnection("tidepool")) as connection:
            connection.sock = self.connect()
            if isinstance(body, Path):
                length = {"Content-Length": str(body.stat().st_size)}
                connection.request(method, f"/v1/{path}", headers=length)
                with body.open("rb") as file:
                    connection.sock.sendfile(file)
            else:
                data = None if body is None else json.dumps(body).encode()
                kind = {} if body is None else {"Content-Type": "application/json"}
                connection.request(method, f"/v1/{path}", data, kind)
            response = connection.getresponse()
            if response.status >= 300:
                error = UnavailableError if response.status == 503 else BenchError
                raise error(f"{method} {path}: {response.status} {response.read().decode()}")
            yield response

    def call(self, method: str, path: str, body: object = None) -> Any:
        with self.open(method, path, body) as response:
            return json.load(response)

    def work(self, path: str, body: object) -> Any:
        """Sends a long request, and returns the result in its last event."""
        with self.open("POST", path, body) as response:
            for event in read_events(path, response):
                if event["type"] == "done":
                    return event["result"]
        raise UnavailableError(f"POST {path} ended without a result")

    def exec(self, sandbox: str, *argv: str, **options: object) -> Turn:
        path, began_ms = f"sandboxes/{sandbox}/exec", now_ms()
        output, responded_ms = b"", None
        with self.open("POST", path, {"argv": argv, **options}) as response:
            for event in read_events(path, response):
                arrived_ms = now_ms()
                if event["type"] == "started":
                    # A command that runs again after a failover prints its output anew.
                    output = b""
                elif event["type"] in ("stdout", "stderr"):
                    responded_ms = responded_ms or arrived_ms
                    output += base64.b64decode(event["data"])
                elif event["type"] == "exit":
                    text = output.decode(errors="replace")
                    if event["status"] != {"code": 0}:
                        raise BenchError(f"a command in {sandbox}: {event['status']}: {text}")
                    responded_ms = responded_ms or arrived_ms
                    return Turn(text, began_ms, responded_ms, arrived_ms, event["turn"])
        raise UnavailableError(f"POST {path} ended without an exit status")

    def ask_port(self, sandbox: str, port: int, line: str) -> str:
        """Exchanges a line with a server in a sandbox. That is no turn, so nothing is captured."""
        with self.connect() as connection, connection.makefile("rb") as reader:
            head = "Host: tidepool\r\nConnection: upgrade\r\nUpgrade: tcp\r\n\r\n"
            request = f"GET /v1/sandboxes/{sandbox}/ports/{port} HTTP/1.1\r\n{head}"
            connection.sendall(request.encode())
            status = reader.readline().decode()
            if " 101 " not in status:
                raise BenchError(f"cannot reach port {port} of {sandbox}: {status}")
            while reader.readline().strip():
                pass
            connection.sendall(f"{line}\n".encode())
            return reader.read().decode()

    def import_image(self, name: str, source: Path) -> None:
        self.work("images", {"name": name, "source": str(source)})

    def create(self, name: str, image: str, **options: object) -> str:
        """Creates a sandbox and returns its id."""
        return str(self.work("sandboxes", {"name": name, "image": image, **options})["id"])

    def forget(self, sandbox: str) -> None:
        self.call("DELETE", f"sandboxes/{sandbox}?forget=true")

    def check_processes_saved(self, sandbox: str) -> None:
        """A turn that gave up its processes is fast, and must not pass for a checkpoint."""
        info = self.call("GET", f"sandboxes/{sandbox}")
        if reason := info.get("lacks_processes") or info.get("capture_error"):
            raise BenchError(f"the checkpoint of {sandbox} lacks its processes: {reason}")


def require_cold(restored: dict[str, Any]) -> None:
    """A start from a ready instance is fast, and must not pass for a whole restore."""
    if "ready_for_ms" in restored:
        raise BenchError(f"{restored['sandbox']['name']} has started from a ready instance")


def read_events(path: str, response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    for line in response:
        if not line.strip():
            continue
        event = json.loads(line)
        if event["type"] == "error":
            error = event["error"]
            has_died = error.get("reason") in ("dead", "out_of_memory")
            may_pass = error["kind"] in ("unavailable", "fenced") and not has_died
            kind = UnavailableError if may_pass else BenchError
            raise kind(f"POST {path}: {error['message']}")
        yield event
