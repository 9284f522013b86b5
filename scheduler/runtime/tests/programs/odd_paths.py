import os

from prelude import IN_CREATE, checkpoint, expect, watch

names = ["my project", 'quote"#\\', "line\nend", "\udcff\udcfe", "gr\u00fc\u00df"]
dirs = [f"/{name}/{name}" for name in names]
for path in dirs:
    os.makedirs(path)
watcher = watch(dirs + ["/"], IN_CREATE)

os.mkdir("/dev/shm/dir")
files = [f"/dev/shm/dir/{name}" for name in names + ["long" * 60]]
for path in files:
    with open(path, "w") as file:
        file.truncate(1 << 20)
files.append("/dev/shm/dir")
for index, path in enumerate(files):
    os.utime(path, ns=(0, 1_700_000_000_123_456_789 + index))


def describe():
    return [(os.stat(path).st_mtime_ns, os.stat(path).st_size) for path in files]


before = describe()

checkpoint()

expect(describe(), before)
for path in dirs + [""]:
    os.mkdir(f"{path}/seen")
expect(os.read(watcher, 1 << 16).count(b"seen"), len(dirs) + 1)
