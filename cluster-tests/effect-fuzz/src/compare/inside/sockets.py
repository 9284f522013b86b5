"""Sockets inside the sandbox: listeners, clients that wait, connections and their queues."""

import os
import random
import select
import socket
import zlib
from functools import partial

from area import PATIENCE, Area, attempt

TOP = "/root/sockets"
MAX_LISTENERS = 3
MAX_ENDS = 12


class Sockets(Area):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self.listeners: list[socket.socket] = []
        # Clients that their listener has not accepted yet, in order.
        self.waiting: list[tuple[socket.socket, socket.socket]] = []
        # Otherwise a fault with waiting clients would hide all others.
        self.accepts_at_once = rng.random() < 0.5
        # Each end, with its peer.
        self.peers: dict[socket.socket, socket.socket] = {}
        self.unread: dict[socket.socket, int] = {}
        self.shut_down: list[socket.socket] = []

    def make_listener(self) -> socket.socket:
        raise NotImplementedError

    def find_address(self, listener: socket.socket) -> str | tuple[str, int]:
        raise NotImplementedError

    def op_connect(self) -> None:
        if len(self.listeners) < MAX_LISTENERS:
            self.listeners.append(self.make_listener())
        if len(self.peers) + 2 * len(self.waiting) >= MAX_ENDS:
            self.close_pair()
        listener = self.choose(self.listeners)
        client = socket.socket(listener.family)
        client.settimeout(PATIENCE)
        client.connect(self.find_address(listener))
        client.sendall(b"hello")
        self.waiting.append((listener, client))
        if self.accepts_at_once:
            self.op_accept()

    def close_pair(self) -> None:
        end = self.choose(list(self.peers))
        peer = self.peers.pop(end)
        del self.peers[peer]
        end.close()
        peer.close()

    def op_accept(self) -> bytes:
        listener, client = self.choose(self.waiting[:1])
        del self.waiting[0]
        listener.settimeout(PATIENCE)
        end = listener.accept()[0]
        end.settimeout(PATIENCE)
        self.peers |= {end: client, client: end}
        self.unread |= {end: 0, client: 0}
        return end.recv(5)

    def op_send(self) -> int:
        end = self.choose([end for end, peer in self.peers.items() if self.unread[peer] < 9000])
        data = self.rng.randbytes(self.rng.randrange(1, 3000))
        end.sendall(data)
        self.unread[self.peers[end]] += len(data)
        return len(data)

    def op_receive(self) -> int:
        end = self.choose([end for end in self.peers if self.unread[end]])
        self.peek(end)
        data = end.recv(self.rng.randint(1, self.unread[end]))
        self.unread[end] -= len(data)
        return zlib.crc32(data)

    def op_shut_down(self) -> None:
        end = self.choose([end for end in self.peers if end not in self.shut_down][:2])
        end.shutdown(socket.SHUT_WR)
        self.shut_down.append(end)

    def peek(self, end: socket.socket) -> tuple[int, int, bool]:
        """Waits for all that the peer has sent. Returns its length, its hash and if it ended."""
        poll = select.poll()
        poll.register(end, select.POLLRDHUP)
        has_ended = bool(poll.poll(PATIENCE * 1000 * (self.peers[end] in self.shut_down)))
        data = b""
        while len(data) < self.unread[end]:
            is_complete = bool(poll.poll(0))
            data = end.recv(1 << 20, socket.MSG_PEEK)
            if is_complete:
                break
        return len(data), zlib.crc32(data), has_ended

    def describe_end(self, end: socket.socket) -> object:
        return self.peek(end), end.getpeername() == self.peers[end].getsockname()

    def observe(self) -> dict[str, object]:
        ends = enumerate(self.peers)
        return {f"end {index}": attempt(partial(self.describe_end, end)) for index, end in ends}


class Tcp(Sockets):
    def make_listener(self) -> socket.socket:
        host, family = self.choose([("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
        return socket.create_server((host, 0), family=family)

    def find_address(self, listener: socket.socket) -> tuple[str, int]:
        host, port = listener.getsockname()[:2]
        return host, port


class Unix(Sockets):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        os.mkdir(TOP)
        self.paths: dict[socket.socket, list[str]] = {}

    def make_listener(self) -> socket.socket:
        listener = socket.socket(socket.AF_UNIX)
        self.paths[listener] = [f"{TOP}/{self.make_name()}"]
        listener.bind(self.paths[listener][0])
        listener.listen()
        return listener

    def find_address(self, listener: socket.socket) -> str:
        return self.choose(self.paths[listener])

    def op_rename_or_link(self) -> str:
        paths, new = self.paths[self.choose(self.listeners)], f"{TOP}/{self.make_name()}"
        if len(paths) < 3 and self.rng.random() < 0.5:
            os.link(paths[0], new)
        else:
            os.rename(paths.pop(0), new)
        paths.append(new)
        return new

    def observe(self) -> dict[str, object]:
        names = {name: os.stat(f"{TOP}/{name}").st_nlink for name in sorted(os.listdir(TOP))}
        return super().observe() | {TOP: names}
