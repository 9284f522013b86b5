"""A family of workers: parents, sessions, groups, working directories and files in /proc."""

import ctypes
import os
import random
import select
import shutil
import socket
import threading
from functools import partial

from area import PATIENCE, Area, attempt

TOP = "/root/places"
ADDRESS = "\0workers"
MAX_WORKERS = 6
SET_SUBREAPER = 36


class Worker:
    """A process that runs the methods which `Processes` names."""

    def __init__(self) -> None:
        self.thread_files: list[int] = []

    def serve(self) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as line:
            line.connect(ADDRESS)
            line.send(b"%d" % os.getpid())
            while (words := line.recv(999).decode().split("|"))[0] != "exit":
                line.send(str(attempt(partial(getattr(self, words[0]), *words[1:]))).encode())

    def spawn(self) -> None:
        if os.fork() == 0:
            try:
                for fd in self.thread_files:
                    os.close(fd)
                Worker().serve()
            finally:
                os._exit(0)

    def reap(self, pid: str) -> int:
        return os.waitpid(int(pid), 0)[1]

    def found_session(self) -> None:
        os.setsid()

    def join_group(self, group: str) -> None:
        os.setpgid(0, int(group))

    def adopt_orphans(self) -> object:
        return ctypes.CDLL(None).prctl(SET_SUBREAPER, 1)

    def enter(self, path: str) -> None:
        os.chdir(path)

    def watch_thread(self) -> None:
        thread = threading.Thread(target=threading.Event().wait, daemon=True)
        thread.start()
        self.thread_files.append(os.open(f"/proc/self/task/{thread.native_id}/stat", os.O_RDONLY))

    def describe(self) -> object:
        states = [len(os.pread(fd, 999, 0)) > 0 for fd in self.thread_files]
        return os.readlink("/proc/self/cwd"), sorted(os.listdir(".")), states


class Processes(Area):
    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        os.mkdir(TOP)
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.listener.bind(ADDRESS)
        self.listener.listen()
        self.listener.settimeout(PATIENCE)
        self.lines: dict[int, socket.socket] = {}
        self.names = {1: "init", os.getpid(): "main"}

    def ask(self, pid: int, *words: object) -> str:
        self.lines[pid].send("|".join(map(str, words)).encode())
        return self.lines[pid].recv(9999).decode()

    def ask_any(self, *words: object) -> str:
        pid = self.choose(list(self.lines))
        return f"{self.names[pid]}: {self.ask(pid, *words)}"

    def read_relatives(self, pid: int) -> list[int]:
        """Returns parent, group and session."""
        with open(f"/proc/{pid}/stat") as stat:
            return [int(word) for word in stat.read().rsplit(") ")[1].split()[1:4]]

    def op_spawn(self) -> str:
        if len(self.lines) == MAX_WORKERS:
            return self.op_exit()
        if self.lines and self.rng.random() < 0.7:
            self.ask_any("spawn")
        else:
            Worker().spawn()
        line = self.listener.accept()[0]
        line.settimeout(PATIENCE)
        pid = int(line.recv(99))
        self.lines[pid], self.names[pid] = line, self.make_name()
        return self.names[pid]

    op_spawn_more = op_spawn

    def op_exit(self) -> str:
        pid = self.choose(list(self.lines))
        parent, end = self.read_relatives(pid)[0], os.pidfd_open(pid)
        with self.lines.pop(pid) as line:
            line.send(b"exit")
        select.select([end], [], [], PATIENCE)
        os.close(end)
        if parent == os.getpid():
            Worker().reap(str(pid))
        elif parent in self.lines:
            self.ask(parent, "reap", pid)
        return self.names[pid]

    def op_found_session(self) -> str:
        return self.ask_any("found_session")

    def op_join_group(self) -> str:
        return self.ask_any("join_group", self.choose([0, 0, *self.lines]))

    def op_adopt_orphans(self) -> str:
        return self.ask_any("adopt_orphans")

    def op_watch_thread(self) -> str:
        return self.ask_any("watch_thread")

    def op_enter_dir(self) -> str:
        path = f"{TOP}/{self.choose(['a', 'my project'])}/{self.choose(['', 'src'])}"
        os.makedirs(path, exist_ok=True)
        return self.ask_any("enter", path)

    def op_remove_dir(self) -> str:
        path = f"{TOP}/{self.choose(sorted(os.listdir(TOP)))}"
        shutil.rmtree(path)
        if self.rng.random() < 0.7:
            os.makedirs(f"{path}/{self.choose(['', 'src', 'new'])}")
        return path

    def describe_worker(self, pid: int) -> object:
        relatives = [self.names.get(relative) for relative in self.read_relatives(pid)]
        return relatives, self.ask(pid, "describe")

    def observe(self) -> dict[str, object]:
        seen = {self.names[pid]: attempt(partial(self.describe_worker, pid)) for pid in self.lines}
        return seen | {TOP: sorted(top for top, _, _ in os.walk(TOP))}
