import os
import socket
import struct

from prelude import checkpoint, connect_unix, expect, listen_unix

os.makedirs("/run/old")
os.mkdir("/run/other")
os.chdir("/run")
servers = {}
# Two sockets that were bound under one temporary name, which a file has by now.
for name in ["/run/first", "/run/second"]:
    servers[name] = listen_unix("/run/temporary")
    os.rename("/run/temporary", name)
open("/run/temporary", "w").close()
os.chown("/run/first", 1000, 100)
os.chmod("/run/first", 0o640)
# Linked, with and without the first name.
servers["/run/kept"] = servers["/run/other/link"] = listen_unix("/run/kept")
os.link("/run/kept", "/run/other/link")
servers["/run/other/final"] = listen_unix("/run/draft")
os.link("/run/draft", "/run/other/final")
os.unlink("/run/draft")
# In a renamed directory, by a relative address, and in memory.
servers["/run/new/s"] = listen_unix("/run/old/s")
os.rename("/run/old", "/run/new")
servers["/run/relative"] = listen_unix("relative.tmp")
os.rename("relative.tmp", "relative")
servers["/dev/shm/final"] = listen_unix("/dev/shm/draft")
os.link("/dev/shm/draft", "/dev/shm/final")
os.unlink("/dev/shm/draft")
# Replaced by a newer socket.
replaced = listen_unix("/run/service")
servers["/run/service"] = listen_unix("/run/service.new")
os.rename("/run/service.new", "/run/service")

connected = connect_unix("/run/first")
accepted = servers["/run/first"].accept()[0]
waiting = connect_unix("/run/second")
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
log.bind("/run/log.tmp")
os.rename("/run/log.tmp", "/run/log")
logger = connect_unix("/run/log", socket.SOCK_DGRAM)
logger.send(b"early")


def describe():
    tree = sorted((top, sorted(names)) for top, _, names in os.walk("/run"))
    files = [os.stat(name) for name in servers]
    files = [(s.st_mode, s.st_uid, s.st_gid, s.st_nlink, s.st_mtime_ns) for s in files]
    addresses = [server.getsockname() for server in [*servers.values(), replaced, log]]
    return tree, files, addresses, os.listdir("/dev/shm"), sorted(os.listdir("/"))


before = describe()

checkpoint()

expect(describe(), before)
waiting.send(b"waited")
expect(servers["/run/second"].accept()[0].recv(9), b"waited")
for name, server in servers.items():
    client = connect_unix(name)
    credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    expect(struct.unpack("iii", credentials), (os.getpid(), 0, 0))
    client.send(name.encode())
    expect(server.accept()[0].recv(99), name.encode())
connected.send(b"still")
expect(accepted.recv(9), b"still")
logger.send(b"late")
connect_unix("/run/log", socket.SOCK_DGRAM).send(b"new")
expect([log.recv(9) for _ in range(3)], [b"early", b"late", b"new"])
