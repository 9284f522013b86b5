"""Files: their identities, times, locks and positions, and SQLite, which depends on them."""

import fcntl
import glob
import os
import random
import sqlite3
import stat
import struct
import subprocess
import sys
import zlib
from functools import partial

from area import Area, attempt

TOP = "/root/files"
MAX_HELD = 8
LOCK = struct.Struct("hhqqi4x")
COUNT_ROWS = """import sqlite3, sys
print(sqlite3.connect(sys.argv[1]).execute("select count(*) from t").fetchone())"""


def identify(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


class Files(Area):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        os.mkdir(TOP)
        self.dirs = [TOP, "/etc", "/dev/shm"]
        # A listing may show the wrong number for a new link to a file of the image, in any overlay.
        self.linked: set[tuple[int, int]] = set()
        # The status of each path when it was last changed on purpose.
        self.known: dict[str, os.stat_result] = {}
        for path in self.dirs[:2] + rng.sample(sorted(glob.glob("/var/lib/dpkg/info/*")), 6):
            self.note(path)
        # An open file, a second descriptor that probes its locks, and its first status.
        self.held: list[tuple[int, int, os.stat_result]] = []
        self.databases: dict[str, sqlite3.Connection] = {}

    def note(self, path: str) -> str:
        self.known[path] = os.lstat(path)
        self.linked.discard(identify(self.known[path]))
        return path

    def note_time(self, now: os.stat_result) -> None:
        """Accepts a new modification time for all names of a file, but no new identity."""
        for path, old in self.known.items():
            is_in_memory = path.startswith("/dev/shm/")
            if identify(os.lstat(path) if is_in_memory else old) == identify(now):
                self.known[path] = now

    def make_path(self) -> str:
        return f"{self.choose(self.dirs)}/{self.make_name()}"

    def choose_known(self, *, regular: bool = True) -> str:
        modes = {path: old.st_mode for path, old in self.known.items()}
        kinds = stat.S_ISREG if regular else lambda mode: not stat.S_ISDIR(mode)
        return self.choose([path for path, mode in modes.items() if kinds(mode)])

    def op_create(self) -> str:
        path = self.make_path()
        with open(path, "wb") as file:
            file.write(self.rng.randbytes(self.rng.choice([0, 100, 5000])))
        return self.note(path)

    def op_make_special(self) -> str:
        path = f"{TOP}/{self.make_name()}"
        if self.rng.random() < 0.5:
            os.mkfifo(path)
        else:
            os.symlink("target", path)
        return self.note(path)

    def op_make_dir(self) -> str:
        self.dirs.append(self.make_path())
        os.mkdir(self.dirs[-1])
        return self.note(self.dirs[-1])

    def op_append(self) -> str:
        path = self.choose_known()
        with open(path, "ab") as file:
            file.write(self.rng.randbytes(9))
        self.note_time(os.lstat(path))
        return path

    def op_rename(self) -> tuple[str, str]:
        old, new = self.choose_known(regular=False), self.make_path()
        os.rename(old, new)
        self.known[new] = self.known.pop(old)
        return old, new

    def op_link(self) -> tuple[str, str]:
        old, new = self.choose_known(regular=False), self.make_path()
        os.link(old, new, follow_symlinks=False)
        self.known[new] = self.known[old]
        self.linked.add(identify(self.known[new]))
        return old, new

    def op_remove(self) -> str:
        path = self.choose_known(regular=False)
        os.unlink(path)
        del self.known[path]
        return path

    def op_hold(self) -> str:
        if len(self.held) == MAX_HELD:
            for fd in self.held.pop(0)[:2]:
                os.close(fd)
        path = self.choose_known()
        fd = os.open(path, os.O_RDWR)
        os.lseek(fd, self.rng.randrange(99), os.SEEK_SET)
        self.held.append((fd, os.open(path, os.O_RDWR), os.fstat(fd)))
        return path

    def op_lock(self) -> None:
        fd = self.choose(self.held)[0]
        kind = self.choose([fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN])
        kind |= 0 if kind == fcntl.LOCK_UN else fcntl.LOCK_NB
        if self.rng.random() < 0.5:
            fcntl.flock(fd, kind)
        else:
            fcntl.lockf(fd, kind, self.rng.randrange(1, 50), self.rng.randrange(50))

    def op_commit_row(self) -> str:
        """Commits on a kept connection, after a short one that could drop its locks."""
        mode = self.choose(["wal", "delete"])
        path = f"{TOP}/{mode}.db"
        if path not in self.databases:
            self.databases[path] = sqlite3.connect(path, isolation_level=None)
            self.databases[path].executescript(f"pragma journal_mode={mode}; create table t(n)")
        short = sqlite3.connect(path)
        short.execute("select * from t").fetchall()
        short.close()
        self.databases[path].execute("insert into t values (1)")
        return subprocess.check_output([sys.executable, "-SIc", COUNT_ROWS, path], text=True)[:-1]

    def describe_path(self, path: str) -> object:
        old, now = self.known[path], os.lstat(path)
        seen: dict[str, object] = {"mode": now.st_mode}
        # Files in memory get new numbers.
        if not path.startswith("/dev/shm/"):
            with os.scandir(os.path.dirname(path)) as entries:
                listed = [entry.inode() for entry in entries if entry.path == path]
            is_listed = listed == [now.st_ino] or identify(old) in self.linked
            seen["same identity"] = identify(now) == identify(old), is_listed
        if not stat.S_ISDIR(now.st_mode):
            seen |= {"same time": now.st_mtime_ns == old.st_mtime_ns, "size": now.st_size}
            seen["names"] = now.st_nlink
        return seen

    def describe_held(self, fd: int, probe: int, first: os.stat_result) -> object:
        now = os.fstat(fd)
        is_named = now.st_nlink > 0 and now.st_dev == os.stat("/").st_dev
        locks = []
        for start in range(0, 100, 20):
            asked = LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, 1, 0)
            locks.append(LOCK.unpack(fcntl.fcntl(probe, fcntl.F_OFD_GETLK, asked))[0])
        flock = attempt(partial(fcntl.flock, probe, fcntl.LOCK_EX | fcntl.LOCK_NB))
        fcntl.flock(probe, fcntl.LOCK_UN)
        return {
            "same identity": identify(now) == identify(first) if is_named else None,
            "position": os.lseek(fd, 0, os.SEEK_CUR),
            "content": zlib.crc32(os.pread(fd, 1 << 20, 0)),
            "locks": (locks, flock),
        }

    def observe(self) -> dict[str, object]:
        seen = {path: attempt(partial(self.describe_path, path)) for path in self.known}
        for index, held in enumerate(self.held):
            seen[f"open file {index}"] = attempt(partial(self.describe_held, *held))
        return seen
