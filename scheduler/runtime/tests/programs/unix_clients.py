import os
import select
import socket
import struct

from prelude import checkpoint, connect_unix, expect, fill, fork, listen_unix, read_exactly

server = listen_unix("/tmp/s")
os.chmod("/tmp/s", 0o777)
os.seteuid(1000)
clients = [connect_unix("/tmp/s") for _ in range(5)]
os.seteuid(0)
sent = [b"closed", b"", b"request", b"shut down"]
for client, data in zip(clients, sent, strict=False):
    client.sendall(data)
sent.append(fill(clients[4]))
clients[0].close()
clients[3].shutdown(socket.SHUT_WR)
clients[1].setblocking(False)
events = select.epoll()
events.register(clients[1], select.EPOLLIN)
# Another process shares a client and waits in it.
child = fork(lambda: os._exit(clients[2].recv(9) != b"answer"))

packets = listen_unix("\0abstract", socket.SOCK_SEQPACKET)
sender = connect_unix("\0abstract", socket.SOCK_SEQPACKET)
sender.send(b"one")
sender.send(b"two")
descriptors = os.listdir("/proc/self/fd")

checkpoint()

expect(os.listdir("/proc/self/fd"), descriptors)
expect(events.poll(0), [])
expect([os.get_blocking(client.fileno()) for client in clients[1:3]], [False, True])
assert not clients[1].get_inheritable()
peers = [server.accept()[0] for _ in clients]
for index, peer in enumerate(peers):
    assert read_exactly(peer, len(sent[index])) == sent[index]
    credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    expect(struct.unpack("iii", credentials)[1:], (1000, 0))
    if index in (0, 3):
        expect(peer.recv(1), b"")
    if index > 0:
        peer.send(b"answer")
expect(events.poll(), [(clients[1].fileno(), select.EPOLLIN)])
expect([clients[index].recv(9) for index in (1, 3, 4)], [b"answer"] * 3)
expect(os.waitpid(child, 0)[1], 0)
expect(select.select([server], [], [], 0)[0], [])
peer = packets.accept()[0]
expect((peer.recv(9), peer.recv(9)), (b"one", b"two"))
