"""The network of the machines: a bridge without a way out, a name server and a web server."""

import socket
import struct
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SERVER = "192.0.2.254"
BRIDGE = "hub"
DNS_HEADER_BYTES = 12
TYPE_A = b"\0\1"


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def answer_query(query: bytes, names: dict[str, str]) -> bytes:
    """Answers by the first label of the name."""
    end = query.index(0, DNS_HEADER_BYTES) + 5
    question = query[DNS_HEADER_BYTES:end]
    address = names.get(question[1 : 1 + question[0]].decode())
    record = b""
    if address and question[-4:-2] == TYPE_A:
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton(address)
    flags = 0x8580 if address else 0x8583
    return query[:2] + struct.pack("!5H", flags, 1, bool(record), 0, 0) + question + record


class Network:
    """Needs a network namespace of its own, and lives as long as this process."""

    def __init__(self, files: Path) -> None:
        self.names: dict[str, str] = {}
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:fe", "up", "type", "bridge")
        run("ip", "address", "add", f"{SERVER}/24", "dev", BRIDGE)
        web = ThreadingHTTPServer((SERVER, 80), partial(SimpleHTTPRequestHandler, directory=files))
        self._dns = socket.socket(type=socket.SOCK_DGRAM)
        self._dns.bind((SERVER, 53))
        for serve in (web.serve_forever, self._serve_names):
            threading.Thread(target=serve, daemon=True).start()

    def _serve_names(self) -> None:
        while True:
            query, client = self._dns.recvfrom(512)
            self._dns.sendto(answer_query(query, self.names), client)
