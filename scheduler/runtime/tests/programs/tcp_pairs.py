import os
import select
import socket
import threading

from prelude import checkpoint, connect_pair, expect, fill, fork, read_exactly

IPPROTO_MPTCP = 262
try:
    socket.socket(proto=IPPROTO_MPTCP)
    raise AssertionError("a sandbox has MPTCP, which cannot be dumped")
except OSError:
    pass

both_families = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
pairs = [connect_pair(), connect_pair("::1"), connect_pair(server=both_families)]
pairs += [connect_pair("127.0.0.9"), connect_pair()]
unread = [(b"", b""), (b"one", b"other"), (b"mixed", b""), (b"", b"x" * 30000)]
for (client, peer), (sent, answered) in zip(pairs, unread, strict=False):
    client.sendall(sent)
    peer.sendall(answered)
unread.append(tuple(map(fill, pairs[-1])))
pairs[0][0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
edges = select.epoll()
edges.register(pairs[0][1], select.EPOLLIN | select.EPOLLET)

# Streams that end: shut down or closed, with few bytes or with full queues.
endings = []
for is_full in [False, True]:
    for is_closed in [False, True]:
        sender, receiver = connect_pair()
        sent = fill(sender) if is_full else b"last"[: sender.send(b"last")]
        sender.close() if is_closed else sender.shutdown(socket.SHUT_WR)
        endings.append((sender, receiver, sent))
asker, answerer = connect_pair()
asker.shutdown(socket.SHUT_WR)
answerer.send(b"answer")
answerer.close()

# A stream between two processes that never rests.
writer, reader = connect_pair()
BLOCK = os.urandom(100_003)


def write_blocks():
    while True:
        writer.sendall(BLOCK)


def read_blocks():
    while not is_over.is_set():
        assert read_exactly(reader, len(BLOCK)) == BLOCK
        is_over.wait(0.01)


fork(write_blocks)
is_over = threading.Event()
reading = threading.Thread(target=read_blocks)
reading.start()


def describe(end):
    options = [socket.SO_REUSEADDR, socket.SO_REUSEPORT]
    options = [end.getsockopt(socket.SOL_SOCKET, option) for option in options]
    no_delay = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    return end.getsockname(), end.getpeername(), options, no_delay, os.get_blocking(end.fileno())


before = [describe(end) for pair in pairs for end in pair]

checkpoint()

expect([describe(end) for pair in pairs for end in pair], before)
expect(edges.poll(0), [])
pairs[0][0].send(b"!")
expect(edges.poll(), [(pairs[0][1].fileno(), select.EPOLLIN)])
expect(pairs[0][1].recv(9), b"!")
expect(pairs[3][0].recv(1 << 20, socket.MSG_PEEK | socket.MSG_DONTWAIT), unread[3][1])
for (client, peer), (sent, answered) in zip(pairs, unread, strict=False):
    for sender, receiver, old in [(client, peer, sent), (peer, client, answered)]:
        assert read_exactly(receiver, len(old)) == old
        sender.sendall(b"new")
        expect(read_exactly(receiver, 3), b"new")
for sender, receiver, sent in endings:
    assert read_exactly(receiver, len(sent)) == sent
    expect(receiver.recv(1), b"")
    if sender.fileno() >= 0:
        receiver.send(b"back")
        expect(sender.recv(9), b"back")
expect((asker.recv(9), asker.recv(9)), (b"answer", b""))
is_over.set()
reading.join()
for _ in range(200):
    assert read_exactly(reader, len(BLOCK)) == BLOCK
