"""A server with state in its memory: it numbers its connections, and echoes their input."""

import socket

from tidepool import Output

PORT = 7000
SERVER = f"""
import itertools, socket
server = socket.create_server(("127.0.0.1", {PORT}))
print(flush=True)
for number in itertools.count(1):
    with server.accept()[0] as peer:
        peer.sendall(b"%d" % number)
        peer.sendall(peer.makefile("rb").read())
"""


def start_counter(sandbox):
    events = sandbox.start(["python3", "-c", SERVER]).stream()
    assert Output("stdout", b"\n") in events


def ask_counter(port, data=b""):
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        return connection.makefile("rb").read()
