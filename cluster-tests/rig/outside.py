"""The outside of tests and the benchmark: servers in a network that has no route anywhere else."""

import ctypes
import json
import os
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any, cast

from launcher import CLONE_NEWNET, isolate_network

ALLOWED, FORBIDDEN, PRIVATE = "198.51.100.10", "198.51.100.20", "172.31.9.9"
HOST = "198.51.100.1"
GREETING_PORT = 2222
NAMES = {
    "api.good.test": ALLOWED,
    "other.good.test": ALLOWED,
    "inner.good.test": PRIVATE,
    "host.good.test": HOST,
    "shared.bad.test": ALLOWED,
    "api.bad.test": FORBIDDEN,
    "uncertified.test": ALLOWED,
}


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes


def run_script(script: str, directory: Path | None = None) -> None:
    done = subprocess.run(["sh", "-ec", script], cwd=directory, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{script}: {done.stderr}")


def start_thread(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


class Outside:
    """Starts the servers, and moves the calling thread into a network that reaches only them."""

    def __init__(self, directory: Path) -> None:
        self.files, self.root_certificate = directory / "files", directory / "ca.pem"
        self.files.mkdir()
        self.names = dict(NAMES)
        self.requests: list[Request] = []
        self.routes: dict[str, Callable[[Handler, bytes], None]] = {}
        """Each serves the paths with this first segment."""
        self.contacts: list[str] = []
        """The address of each connection, and `udp` for each datagram."""
        self.lookups: list[str] = []
        self.cues: dict[str, Callable[[], object]] = {}
        """Each runs once: at `connected`, `received PATH` or `answered PATH`."""
        self.tls = issue_certificates(directory)
        isolate_network()
        self._servers = servers = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        for port in (80, 443, GREETING_PORT):
            start_thread(self._accept, socket.create_server(("", port)))
        datagrams = socket.socket(type=socket.SOCK_DGRAM)
        datagrams.bind(("", 443))
        start_thread(self._count_datagrams, datagrams)
        isolate_network()
        link_networks(f"/proc/{os.getpid()}/fd/{servers}")
        start_thread(self._accept, socket.create_server((HOST, 80)))
        start_thread(self._serve_names, bind_name_server())

    def listen(self, port: int) -> socket.socket:
        """Opens a further port beside the servers, for a test's own server."""

        def listen_there() -> socket.socket:
            if ctypes.CDLL(None, use_errno=True).setns(self._servers, CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "cannot enter the network of the servers")
            return socket.create_server(("", port))

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(listen_there).result()

    def enter_servers(self) -> list[str]:
        """Returns the start of a command line that runs a test's own server beside the servers."""
        return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self._servers}"]

    def list_writes(self, path: str) -> list[bytes]:
        return [r.body for r in self.requests if r.method == "POST" and r.path == path]

    def reach_cue(self, cue: str) -> None:
        self.cues.pop(cue, lambda: None)()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            start_thread(self._serve, listener.accept()[0])

    def _serve(self, peer: socket.socket) -> None:
        address, port = peer.getsockname()
        self.contacts.append(address)
        self.reach_cue("connected")
        with suppress(OSError):
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if port == GREETING_PORT:
                peer.sendall(b"hello\n")
                peer.sendall(peer.makefile("rb").read().upper())
            else:
                peer = self.tls.wrap_socket(peer, server_side=True) if port == 443 else peer
                Handler(peer, ("", 0), cast(Any, self), directory=str(self.files))
        peer.close()

    def _count_datagrams(self, server: socket.socket) -> None:
        while server.recv(2048):
            self.contacts.append("udp")

    def _serve_names(self, server: socket.socket) -> None:
        while True:
            query, client = server.recvfrom(2048)
            labels, at = [], 12
            while length := query[at]:
                labels.append(query[at + 1 : at + 1 + length].decode())
                at += 1 + length
            self.lookups.append(".".join(labels))
            address, record = self.names.get(".".join(labels)), b""
            if address and query[at + 2] == 1:
                record = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(address)
            head = bytes([0x81, 0x80 if address else 0x83, 0, 1, 0, bool(record), 0, 0, 0, 0])
            server.sendto(query[:2] + head + query[12 : at + 5] + record, client)


def link_networks(servers: str) -> None:
    there = f"nsenter --net={servers} ip"
    run_script(f"""
        ip link add out type veth peer name in netns {servers}
        ip addr add {HOST}/24 dev out; ip link set out up; ip route add {PRIVATE} dev out
        for a in {ALLOWED} {FORBIDDEN} {PRIVATE}; do {there} addr add $a/24 dev in; done
        {there} link set in up
        echo 1 >/proc/sys/net/ipv4/ip_forward""")


def bind_name_server() -> socket.socket:
    """Gives the new network's loopback the address at which programs expect a name server."""
    lines = [line.split() for line in Path("/etc/resolv.conf").read_text().splitlines()]
    address = next((words[1] for words in lines if words[:1] == ["nameserver"]), "127.0.0.1")
    run_script(f"ip addr replace {address} dev lo")
    server = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((address, 53))
    return server


def issue_certificates(directory: Path) -> ssl.SSLContext:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""{new} -subj /CN=root -keyout ca.key -out ca.pem
        {new} -subj /CN=server -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key \\
            -addext basicConstraints=CA:FALSE \\
            -addext subjectAltName=DNS:*.good.test,DNS:*.bad.test"""
    run_script(script, directory)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem", directory / "server.key")
    return context


class Handler(SimpleHTTPRequestHandler):
    """Serves files and git repositories, counts POSTs, and has a few paths that misbehave."""

    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_POST(self) -> None:
        self.do_GET()

    do_PUT = do_DELETE = do_POST

    def do_GET(self) -> None:
        outside = cast(Outside, self.server)
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = self.read_body()
        outside.requests.append(Request(self.command, self.path, headers, body))
        outside.reach_cue(f"received {self.path}")
        if route := outside.routes.get("".join(self.path.split("/")[1:2])):
            route(self, body)
        elif ".git/" in self.path:
            self.serve_git(body)
        elif self.path.startswith("/hang-up"):
            self.close_connection = True
        elif self.path.startswith("/echo"):
            self.respond(200, json.dumps(headers).encode())
        elif self.path == "/redirect":
            self.respond(302, b"", Location=f"http://{FORBIDDEN}/echo")
        elif self.path == "/socket":
            self.respond(101, b"", Upgrade="websocket", Connection="upgrade")
            self.wfile.write(self.rfile.readline().upper())
        elif self.command == "POST":
            count = b"%d" % len(outside.list_writes(self.path))
            padding = bytes(2 << 20 if self.path == "/long" else 0)
            self.respond(500 if body == b"bad" else 201, count + padding)
        else:
            super().do_GET()
        outside.reach_cue(f"answered {self.path}")

    def read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(chunks)

    def respond(self, status: int, body: bytes, **headers: str) -> None:
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def stream(self, kind: str | None, parts: Iterable[bytes], pause: Callable[[], object]) -> None:
        self.send_response(200)
        if kind:
            self.send_header("Content-Type", kind)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for part in parts:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(part), part))
            pause()
        self.wfile.write(b"0\r\n\r\n")

    def serve_git(self, body: bytes) -> None:
        if "Authorization" not in self.headers:
            return self.respond(401, b"", **{"WWW-Authenticate": 'Basic realm="git"'})
        path, _, query = self.path.partition("?")
        env = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": self.directory,
            "GIT_HTTP_EXPORT_ALL": "1",
            "REMOTE_USER": "agent",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        output = subprocess.check_output(["git", "http-backend"], input=body, env=env)
        head, _, rest = output.partition(b"\r\n\r\n")
        self.respond(200, rest, **dict(line.split(": ", 1) for line in head.decode().splitlines()))
