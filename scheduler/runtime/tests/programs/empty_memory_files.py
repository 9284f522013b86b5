# A /dev without data is filled without tar. A line end in a name leaves /dev/shm to tar.
import os

from prelude import checkpoint


def describe() -> dict[bytes, tuple[object, ...]]:
    found: dict[bytes, tuple[object, ...]] = {}
    for top in (b"/dev", b"/dev/shm"):
        for name in [b".", *os.listdir(top)]:
            path = os.path.join(top, name)
            s = os.lstat(path)
            if s.st_dev == os.stat(top).st_dev:
                link = os.path.islink(path) and os.readlink(path)
                found[path] = (s.st_mode, s.st_uid, s.st_gid, s.st_mtime_ns, link)
    return found


os.mkdir(b"/dev/shm/\xff\n" + b"d" * 200, 0o1750)
os.mkdir(b"/dev/\xff" + b"d" * 200, 0o1750)
os.symlink(".//" + "x" * 300 + "/", "/dev/link")
os.mknod("/dev/empty")
for made in ("/dev/link", "/dev/empty"):
    os.lchown(made, 1000, 100)
    os.utime(made, ns=(0, 5_000_000_070), follow_symlinks=False)
os.chmod("/dev/empty", 0o4711)
before = describe()
checkpoint()
after = describe()
assert after == before, set(after.items()) ^ set(before.items())
