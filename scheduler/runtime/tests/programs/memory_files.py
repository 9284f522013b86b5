# Every kind of file in /dev and /dev/shm comes back, whether the host or tar packs them.
import os
import stat

from prelude import checkpoint


def describe():
    found = {}
    for top, dirs, files in os.walk(b"/dev"):
        dirs[:] = [name for name in dirs if name != b"pts"]
        for name in dirs + files:
            path = os.path.join(top, name)
            s = os.lstat(path)
            if stat.S_ISCHR(s.st_mode):
                continue
            content = None
            if stat.S_ISLNK(s.st_mode):
                content = os.readlink(path)
            elif stat.S_ISREG(s.st_mode):
                with open(path, "rb") as file:
                    content = (file.read(), s.st_nlink, s.st_mtime_ns)
            found[path] = (s.st_mode, s.st_uid, s.st_gid, content)
    return found


deep = b"/dev/shm/" + b"d" * 200 + b"/\xff new\nline"
os.makedirs(deep, 0o750)
for path, size in ((deep + b"/f", 70_001), (b"/dev/own", 5), (b"/dev/shm/empty", 0)):
    with open(path, "wb") as file:
        file.write(os.urandom(size))
os.link(deep + b"/f", b"/dev/shm/second name")
os.symlink(b".//" + b"x" * 300 + b"/", b"/dev/shm/link")
os.mkfifo("/dev/shm/fifo", 0o640)
os.chown("/dev/own", 1000, 100)
os.chmod("/dev/own", 0o4711)
with open("/dev/shm/sparse", "wb") as file:
    file.seek(int(os.environ["HOLE_BYTES"]))
    file.write(b"end")
before = describe()
checkpoint()
after = describe()
assert after == before, [path for path in {*before, *after} if before.get(path) != after.get(path)]
assert os.stat("/dev/shm/sparse").st_blocks * 512 < 2 << 20
