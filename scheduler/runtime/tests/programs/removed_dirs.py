import errno
import os
import shutil

from prelude import checkpoint, expect, expect_error, watch

held = []


def hold(path, mode=0o755):
    os.makedirs(path, mode, exist_ok=True)
    held.append(os.open(path, os.O_RDONLY))


def describe():
    links = [f"/proc/self/fd/{fd}" for fd in held] + ["/proc/self/cwd"]
    states = [(os.readlink(link), os.stat(link).st_mode, os.stat(link).st_uid) for link in links]
    tree = [(top, sorted(dirs + files)) for top, dirs, files in os.walk("/w")]
    return states, sorted(tree), os.stat("/w").st_mtime_ns, os.listdir("/home")


# Removed; made anew and empty; made anew twice with content; replaced by a file and by a link.
for name in ["gone", "empty", "full", "file", "link"]:
    hold(f"/w/{name}", 0o710)
    os.chown(f"/w/{name}", 1000, 100)
    os.rmdir(f"/w/{name}")
os.mkdir("/w/empty")
hold("/w/full")
os.rmdir("/w/full")
os.makedirs("/w/full/content")
open("/w/file", "w").close()
os.symlink("/etc", "/w/link")
# Nested, with the parents gone or made anew. The innermost is watched.
hold("/w/a/b/odd \n\udcff")
hold("/w/project/src")
os.makedirs("/w/project/src/deep")
os.chdir("/w/project/src/deep")
watcher = watch([".", "/w"], 0xFFF & ~0x31)
shutil.rmtree("/w/a")
shutil.rmtree("/w/project")
os.makedirs("/w/project/src")
# A directory of the image, and one that only looks removed.
hold("/home/ann")
os.rmdir("/home/ann")
hold("/w/present (deleted)")
# In memory.
in_memory = []
for path in ["/dev/shm/anew", "/dev/shm/a/b"]:
    os.makedirs(path)
    in_memory.append(os.open(path, os.O_RDONLY))
    os.removedirs(path)
os.mkdir("/dev/shm/anew")
# A removed file whose directory has become a file.
os.mkdir("/var/was-dir")
lost = open("/var/was-dir/lost", "w+")
lost.write("content")
lost.flush()
shutil.rmtree("/var/was-dir")
open("/var/was-dir", "w").close()
os.read(watcher, 1 << 16)
before = describe()

checkpoint()

expect(describe(), before)
expect_error(errno.EAGAIN, os.read, watcher, 1 << 16)
expect(os.stat("../../..").st_ino, os.stat("/w").st_ino)
for fd in held[:-1] + in_memory:
    expect_error(errno.ENOENT, lambda fd=fd: os.mkdir("new", dir_fd=fd))
expect(os.listdir("/dev/shm"), ["anew"])
expect((os.pread(lost.fileno(), 9, 0), os.listdir("/var")), (b"content", ["was-dir"]))
os.mkdir("/w/seen")
assert b"seen" in os.read(watcher, 1 << 16)
