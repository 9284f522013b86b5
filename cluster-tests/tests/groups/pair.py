"""Both ends of a lasting connection. Each end listens on port 5000 of its own service.

`server` counts the lines of each connection. `client HOST` keeps one connection to a server, and
answers each visitor with the next number of that connection.
"""

import socket
import sys
import threading


def count_lines(connection: socket.socket) -> None:
    with connection, connection.makefile("rb") as lines:
        for number, _ in enumerate(lines, 1):
            connection.sendall(b"%d\n" % number)


if sys.argv[1] == "server":
    listener = socket.create_server(("0.0.0.0", 5000))
    print("listening", flush=True)
    while True:
        threading.Thread(target=count_lines, args=(listener.accept()[0],)).start()

upstream = socket.create_connection((sys.argv[2], 5000))
listener = socket.create_server(("0.0.0.0", 5000))
while True:
    with listener.accept()[0] as visitor:
        if visitor.recv(100):
            upstream.sendall(b"next\n")
            visitor.sendall(upstream.recv(100))
