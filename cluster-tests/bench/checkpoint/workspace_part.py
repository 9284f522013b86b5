"""The part that compares a large workspace with one of a hundredth of its size."""

import random
import socket
import struct
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benches.api import Api, Turn, require_cold
from benches.daemons import SeparateStore
from benches.machine import BenchError, flush_disk, now_ms, sum_counters
from part import SAVE_READS_S, Part

FILES = 50_000
# The bytes of all files together, and those of the database.
BYTES = 500e6
IMAGE = "tools"
FIRST_FILE = "/workspace/src/package-0/module-0/file-0"
DATABASE = "/workspace/data/db"
PYTHON_SQL = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
COMMIT = """cd /workspace; git init -q; git config gc.auto 0; git add .
    git -c user.name=bench -c user.email=bench@localhost commit -qm first
    git repack -adq --window=0"""
# Prints nothing before its end.
WORK = """cd /workspace; changed=$(git status --porcelain); test -z "$changed"
    mkdir -p build; gcc -O1 -o build/program src/*.c
    python3 -m pytest -q -p no:cacheprovider test_all.py >/dev/null; echo done"""


@dataclass(frozen=True)
class Workspace:
    size: str
    sandbox: str
    rows: int
    first_text: str


def read_daemon_memory(api: Api, counter: str) -> int:
    with api.connect() as connection:
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return sum_counters(Path(f"/proc/{struct.unpack('3i', peer)[0]}/status"), (counter,))


class Stopwatch:
    """Times the operations on the workspaces of one host."""

    def __init__(self, part: Part, api: Api, root: Path) -> None:
        self.part, self.api, self.add = part, api, part.figures.add
        tools = ("git", "gcc", "sqlite3", "pytest-3")
        self.has_tools = all((root / "usr/bin" / tool).exists() for tool in tools)
        self.chance = random.Random(1)

    def create_workspace(self, size: str, files: float, size_bytes: float) -> Workspace:
        sandbox = self.api.create(size, IMAGE)
        script = Path(__file__).with_name("make_workspace.py").read_text()
        numbers = [str(max(round(number), 1)) for number in (files, size_bytes)]
        turn = self.api.exec(sandbox, "python3", "-c", script, *numbers)
        self.add(f"workspace_first_commit_{size}_ms", turn.committed_ms - turn.responded_ms)
        self.add(f"workspace_files_{size}", int(numbers[0]))
        if self.has_tools:
            self.api.exec(sandbox, "sh", "-ec", COMMIT)
        text = self.api.exec(sandbox, "cat", FIRST_FILE).output
        self.api.exec(sandbox, "sync", "--file-system", DATABASE)
        return Workspace(size, sandbox, int(turn.output), text)

    def time_row(self, figure: str, workspace: Workspace) -> Turn:
        row = self.chance.randint(1, workspace.rows)
        update = f"update items set text = hex(randomblob(500)) where id = {row}"
        client = ["sqlite3"] if self.has_tools else ["python3", "-c", PYTHON_SQL]
        turn = self.api.exec(workspace.sandbox, *client, DATABASE, update)
        name, stats = f"workspace_{figure}_{workspace.size}", turn.info["stats"]
        if not stats["sent_chunks"]:
            raise BenchError(f"the update of a row has stored nothing: {turn.info}")
        self.add(f"{name}_ms", turn.committed_ms - turn.began_ms)
        self.add(f"{name}_read_bytes", stats["captured_bytes"])
        return turn

    def time_start(self, figure: str, workspace: Workspace, action: str, **request: object) -> Any:
        """Times a restore or a fork until a command has read a file. Returns its result."""
        self.part.wait_for_calm(self.api)
        name, began_ms = f"workspace_{figure}_{workspace.size}", now_ms()
        result = self.api.work(f"sandboxes/{workspace.sandbox}/{action}", request)
        require_cold(result)
        turn = self.api.exec(result["sandbox"]["id"], "cat", FIRST_FILE)
        if turn.output != workspace.first_text:
            raise BenchError(f"{FIRST_FILE} has another content after a {figure}")
        self.add(f"{name}_ms", turn.responded_ms - began_ms)
        self.add(f"{name}_committed_ms", turn.committed_ms - began_ms)
        return result

    def time_work(self, figure: str, sandbox: str) -> None:
        turn = self.api.exec(sandbox, "sh", "-ec", WORK)
        if turn.output != "done\n":
            raise BenchError(f"the build and its tests printed {turn.output!r}")
        self.add(f"workspace_work_{figure}_ms", turn.responded_ms - turn.began_ms)

    def time_fork(self, workspace: Workspace) -> None:
        works = self.has_tools and workspace.size == "large"
        if works:
            self.time_work("never_restored", workspace.sandbox)
        # A checkpoint from which nothing has started yet.
        checkpoint = self.time_row("row", workspace).info["checkpoint"]
        fork = self.time_start("fork", workspace, "fork", name="fork")["sandbox"]["id"]
        self.time_row("row_after_fork", replace(workspace, sandbox=fork))
        if works:
            self.time_work("restored", fork)
            self.time_work("restored_again", fork)
        self.api.forget(fork)
        if works:
            self.time_learned_work(workspace, checkpoint)

    def time_learned_work(self, workspace: Workspace, checkpoint: str) -> None:
        """The first fork has ended, so the second fork inherits its read list but not its disk."""
        time.sleep(SAVE_READS_S)
        result = self.time_start("learned", workspace, "fork", name="fork", checkpoint=checkpoint)
        fork = result["sandbox"]["id"]
        self.time_row("row_after_learned", replace(workspace, sandbox=fork))
        self.time_work("learned", fork)
        # Two forks are a series, whose ready instance would fetch its disk beside the next rounds.
        self.api.work(f"sandboxes/{workspace.sandbox}/checkpoints/{checkpoint}/ready", {"forks": 0})
        self.api.forget(fork)

    def time_rollback(self, workspace: Workspace) -> None:
        checkpoint = self.time_row("row_after_restore", workspace).info["checkpoint"]
        self.api.exec(workspace.sandbox, "rm", FIRST_FILE)
        self.time_start("rollback", workspace, "restore", checkpoint=checkpoint, force=True)

    def remove_from_host(self, workspace: Workspace) -> None:
        self.api.call("DELETE", f"sandboxes/{workspace.sandbox}")

    def time_restore(self, workspace: Workspace) -> None:
        self.api.exec(workspace.sandbox, "touch", DATABASE)
        self.remove_from_host(workspace)
        self.time_start("restore", workspace, "restore")

    def time_cold_restores(self, workspaces: list[Workspace]) -> None:
        # The image would cost both sizes the same, and hide their difference.
        sandbox = self.api.create("empty", IMAGE)
        try:
            self.api.exec(sandbox, "sh", "-c", "tar -c /usr 2>/dev/null | cat >/dev/null")
        finally:
            self.api.forget(sandbox)
        for workspace in workspaces:
            try:
                self.time_start("cold_restore", workspace, "restore")
                memory = read_daemon_memory(self.api, "RssAnon")
                self.add(f"workspace_daemon_memory_{workspace.size}_bytes", memory)
            finally:
                self.remove_from_host(workspace)


def measure_workspaces(part: Part, root: Path, files: int) -> None:
    store = SeparateStore(part.binaries, part.directory)
    with store.run(), store.run_host("first") as api:
        api.import_image(IMAGE, root)
        watch = Stopwatch(part, api, root)
        workspaces = [
            watch.create_workspace(size, files * scale, BYTES * scale)
            for size, scale in (("small", part.scale / 100), ("large", part.scale))
        ]
        if watch.has_tools:
            watch.time_work("first", workspaces[-1].sandbox)
        else:
            part.figures.notes.append(f"workspace: {root} cannot build, and Python updates rows")
        flush_disk(part.directory)
        for workspace in workspaces * part.quick_rounds:
            watch.time_row("row", workspace)
        for workspace in workspaces * part.rounds:
            watch.time_fork(workspace)
        for workspace in workspaces * part.quick_rounds:
            watch.time_restore(workspace)
            watch.time_rollback(workspace)
        part.figures.add("workspace_daemon_peak_bytes", read_daemon_memory(api, "VmHWM"))
        for workspace in workspaces:
            watch.remove_from_host(workspace)
        for number in range(part.rounds):
            with store.run_host(f"cold-{number}", keeps_sandboxes=True) as cold:
                Stopwatch(part, cold, root).time_cold_restores(workspaces)
