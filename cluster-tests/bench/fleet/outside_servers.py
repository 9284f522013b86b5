"""The servers outside of all hosts, for the twins: a database and a model."""

import http.server
import json
import socketserver
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from benches.machine import run
from launcher import isolate_network

OUTSIDE_ADDRESS, OUTSIDE_PORT, MODEL_PORT = "192.0.2.254", 5000, 8000
THINKING_S = 2


class Database(socketserver.BaseRequestHandler):
    """Answers each byte with 42."""

    def handle(self) -> None:
        with suppress(OSError):
            while self.request.recv(1):
                self.request.send(b"42")


class Model(http.server.BaseHTTPRequestHandler):
    """Answers with the last message, after some thought."""

    def do_POST(self) -> None:
        with suppress(OSError, ValueError):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            time.sleep(THINKING_S)
            answer = request["messages"][-1].encode()
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n" % len(answer))
            self.wfile.write(answer)


def listen_outside(bench_thread: int) -> list[socketserver.ThreadingTCPServer]:
    """Moves the calling thread into a further network, since no sandbox may reach its host."""
    isolate_network()
    run("ip", "link", "add", "in", "type", "veth", "peer", "outside", "netns", str(bench_thread))
    run("ip", "address", "add", f"{OUTSIDE_ADDRESS}/24", "dev", "in")
    run("ip", "link", "set", "in", "up")
    return [
        socketserver.ThreadingTCPServer((OUTSIDE_ADDRESS, OUTSIDE_PORT), Database),
        socketserver.ThreadingTCPServer((OUTSIDE_ADDRESS, MODEL_PORT), Model),
    ]


@contextmanager
def serve_outside() -> Iterator[None]:
    with ThreadPoolExecutor(1) as thread:
        servers = thread.submit(listen_outside, threading.get_native_id()).result()
    for server in servers:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        run("ip", "address", "add", "192.0.2.1/24", "dev", "outside")
        run("ip", "link", "set", "outside", "up")
        yield
    finally:
        # A further part adds this link again. After the servers' end, it goes at an unknown time.
        run("ip", "link", "delete", "outside")
        for server in servers:
            server.shutdown()
            server.server_close()
