import errno
import select
import socket
import threading

from prelude import checkpoint, expect, fill, read_exactly

server = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
port = server.getsockname()[1]
clients = []
for host in ["127.0.0.1", "::1", "127.0.0.1", "127.0.0.1", "127.0.0.1"]:
    clients.append(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
    clients[-1].connect((host, port))
ports = [client.getsockname()[1] for client in clients]
sent = [b"", b"request", b"closed", b"shut down"]
for client, data in zip(clients, sent, strict=False):
    client.sendall(data)
sent.append(fill(clients[4]))
clients[2].close()
clients[3].shutdown(socket.SHUT_WR)
reader = threading.Thread(target=lambda: expect(clients[1].recv(9), b"answer"))
reader.start()

# The second client finds the queue full, and repeats its greeting.
narrow = socket.create_server(("127.0.0.1", 0), backlog=0)
first, second = socket.socket(), socket.socket()
first.connect(narrow.getsockname())
second.setblocking(False)
expect(second.connect_ex(narrow.getsockname()), errno.EINPROGRESS)

checkpoint()

for index, client in enumerate(clients):
    peer, address = server.accept()
    expect(address[1], ports[index])
    assert read_exactly(peer, len(sent[index])) == sent[index]
    if index in (2, 3):
        expect(peer.recv(1), b"")
    if index != 2:
        peer.send(b"answer")
    if index not in (1, 2):
        expect(client.recv(9), b"answer")
reader.join()
expect(select.select([server], [], [], 0)[0], [])
expect(narrow.accept()[1], first.getsockname())
expect(narrow.accept()[1], second.getsockname())
