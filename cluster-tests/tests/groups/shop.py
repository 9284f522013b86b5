"""An application on PostgreSQL (`db`) and Redis (`cache`) that never connects a second time.

With the argument `load`, a thread counts in both servers and in its own memory, and ends the
program if they disagree. Each visitor of port 5000 adds a row in a transaction that stays open, and
gets the number of these rows.
"""

import os
import socket
import struct
import sys
import threading
import time


class Postgres:
    def __init__(self) -> None:
        self.stream = socket.create_connection(("db", 5432)).makefile("rwb")
        self.send(b"", struct.pack("!i", 3 << 16) + b"user\0postgres\0\0")

    def send(self, kind: bytes, body: bytes) -> bytes:
        """Returns the last row of the answer, which has one column."""
        self.stream.write(kind + struct.pack("!i", len(body) + 4) + body)
        self.stream.flush()
        row = b""
        while True:
            kind, size = struct.unpack("!ci", self.stream.read(5))
            body = self.stream.read(size - 4)
            assert kind != b"E", body
            if kind == b"D":
                row = body[6:]
            if kind == b"Z":
                return row

    def ask(self, query: str) -> int:
        return int(self.send(b"Q", query.encode() + b"\0") or 0)


def count_everywhere() -> None:
    database = Postgres()
    cache = socket.create_connection(("cache", 6379)).makefile("rwb")
    number = 0
    while True:
        number += 1
        cache.write(b"incr counter\r\n")
        cache.flush()
        stored = database.ask("update counter set n = n + 1 returning n")
        cached = cache.readline()
        assert (stored, cached) == (number, b":%d\r\n" % number), (number, stored, cached)
        assert database.ask("select count(*) from pending") == 0
        has_counted.set()
        time.sleep(0.002)


def end_program(failure: threading.ExceptHookArgs) -> None:
    print(repr(failure.exc_value), file=sys.stderr, flush=True)
    os._exit(1)


has_load, has_counted = sys.argv[1:] == ["load"], threading.Event()
session = Postgres()
session.ask("create table pending(n int); create table counter as select 0 as n")
session.ask("begin")
threading.excepthook = end_program
if has_load:
    threading.Thread(target=count_everywhere).start()
listener = socket.create_server(("0.0.0.0", 5000))
while True:
    with listener.accept()[0] as visitor:
        if visitor.recv(100):
            has_counted.clear()
            assert not has_load or has_counted.wait(120)
            rows = session.ask("insert into pending values (1); select count(*) from pending")
            visitor.sendall(b"%d\n" % rows)
