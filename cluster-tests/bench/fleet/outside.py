"""A database outside of all hosts, for the part `episodes`. It answers each byte with 42."""

import socketserver
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from machine import run

from launcher import isolate_network

OUTSIDE_ADDRESS, OUTSIDE_PORT = "192.0.2.254", 5000


class Database(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):
            while self.request.recv(1):
                self.request.send(b"42")


def listen_outside(bench_thread: int) -> socketserver.ThreadingTCPServer:
    """Moves the calling thread into a further network, since no sandbox may reach its host."""
    isolate_network()
    run("ip", "link", "add", "in", "type", "veth", "peer", "outside", "netns", str(bench_thread))
    run("ip", "address", "add", f"{OUTSIDE_ADDRESS}/24", "dev", "in")
    run("ip", "link", "set", "in", "up")
    server = socketserver.ThreadingTCPServer((OUTSIDE_ADDRESS, OUTSIDE_PORT), Database)
    server.daemon_threads = True
    return server


@contextmanager
def serve_outside() -> Iterator[None]:
    with ThreadPoolExecutor(1) as thread:
        server = thread.submit(listen_outside, threading.get_native_id()).result()
        thread.submit(server.serve_forever)
        try:
            run("ip", "address", "add", "192.0.2.1/24", "dev", "outside")
            run("ip", "link", "set", "outside", "up")
            yield
        finally:
            server.shutdown()
            server.server_close()
