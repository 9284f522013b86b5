"""Agents that count their turns in memory and in a file, and a watch for second copies of them."""

import re
import threading
from contextlib import suppress
from pathlib import Path

from cluster import Cluster, StepError
from launcher import wait_until

# Its writes show from outside that it runs. Its memory is large enough for a page server.
COUNTER = """import os, select, socket
server, count, ballast = socket.create_server(("127.0.0.1", 7000)), 0, os.urandom(9 << 20)
if os.fork(): os._exit(0)
while os.write(1, b"."):
    if select.select([server], [], [], 0.1)[0]:
        count += 1
        with server.accept()[0] as client: client.send(b"%d " % count)"""
START = 'head -c 9M /dev/urandom >/root/ballast; python3 -ISc "$0" "$1" >/dev/null 2>&1'
TURN = "cat </dev/tcp/127.0.0.1/7000; echo >>/root/log; wc -l </root/log"
THINKING_S = 2
WATCH_S = 0.3


class Agent:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name, self.mark = cluster, name, f"{cluster.directory.name}/{name}"
        self.turns = self.lost_turns = self.doubled_turns = 0
        self.ran_twice: set[int] = set()
        self.last_error = ""
        self.ended = threading.Event()
        cluster.use(f"sandbox create {name} debian --require-processes --network")
        cluster.use(f"exec {name} -- sh -ec", START, COUNTER, self.mark)
        for work in (self._take_turns, self._watch_copies):
            threading.Thread(target=work, daemon=True).start()

    def _take_turns(self) -> None:
        counts = [0, 0]
        while not self.ended.wait(THINKING_S):
            try:
                said = self.cluster.use(
                    f"exec {self.name} --key turn-{self.turns} -- bash -ec", TURN
                )
            except StepError as error:
                self.last_error = str(error)
                continue
            # After a broken connection, the recorded output follows the part that had arrived.
            earlier, counts = counts, [int(word) for word in said.split()[-2:]]
            steps = [new - old for new, old in zip(counts, earlier, strict=True)]
            self.lost_turns += max(0, 1 - min(steps))
            self.doubled_turns += max(0, max(steps) - 1)
            self.turns += 1

    def list_copies(self) -> dict[int, str]:
        """Returns the pid of each counter on any node, with the number of its writes."""
        copies = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cmdline").read_bytes().endswith(f"{self.mark}\0".encode()):
                    writes = re.findall(r"syscw: (\d+)", (process / "io").read_text())
                    copies[int(process.name)] = writes[0]
        return copies

    def _watch_copies(self) -> None:
        """A copy must not write once another has appeared after it."""
        earlier: dict[int, str] = {}
        replaced: dict[int, str] = {}
        while not self.ended.wait(WATCH_S):
            copies = self.list_copies()
            self.ran_twice |= {
                pid for pid in copies if replaced.get(pid, copies[pid]) != copies[pid]
            }
            if copies.keys() - earlier.keys():
                replaced = {
                    pid: writes for pid, writes in self.list_copies().items() if pid in earlier
                }
            earlier = copies

    def wait_for_turns(self, count: int) -> None:
        def has_them() -> bool:
            if self.turns < count:
                raise StepError(self.last_error)
            return True

        wait_until(f"{self.name} goes on", has_them)
