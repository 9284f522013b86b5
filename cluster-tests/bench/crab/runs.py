"""One run of a task under one strategy of recovery, with its scripted model."""

import json
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypeVar

from benches import SMALL_AGENT
from benches.api import Api
from benches.machine import BenchError, now_ms
from outside import PRIVATE, Handler
from sandbox_pids import list_sandbox_pids
from workload import Task

T = TypeVar("T")

IMAGE = "base"
HISTORY = "/history.json"
# These take no checkpoint. `fault_free` also has no crash.
PLAIN = ["fault_free", "restart", "chat_only"]
CHECKPOINTING = ["files_only", "full_every_turn", "tidepool"]
# The agent runs outside the sandbox, and its results are journaled.
OUTSIDE = "agent_outside"


class Hosts(Protocol):
    def ask(self, request: Callable[[Api], T]) -> T: ...


@dataclass
class Run:
    hosts: Hosts
    name: str
    task: Task
    strategy: str
    latencies: list[float]
    crash: tuple[int, float] | None
    """The moment at which the run kills its own sandbox, as `Task.choose_crash` returns it."""
    options: dict[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.sandbox = ""
        self.seconds = 0.0
        self.is_correct = False
        self.turns: list[Any] = []
        self.activity: Any = {}
        self.lost_thinking_s = 0.0
        """The time that the model had spent on the call which the crash has cut, if that call
        was sent again."""
        self.recovery_s = 0.0
        """From the crash until the model is asked again, or after a take-over until the restore's
        end."""
        self.is_taken_over = False
        self._messages: list[Any] = []
        self._thinking_since: float | None = None
        self._crashed_at: float | None = None
        self._step = 0
        self._cut_step: int | None = None
        self._restore_s = 0.0
        self._crashing: threading.Timer | None = None
        self._creations = 0
        self._first_turn = 0

    def prepare(self) -> None:
        """Creates a sandbox with the task's first state."""
        self._creations += 1
        name = f"{self.name}-{self._creations}"
        options: dict[str, object] = {"cwd": self.task.workdir, "key": name, **self.options}
        if self.strategy in ("files_only", "tidepool"):
            options["model_at"] = [PRIVATE]
        elif self.strategy == OUTSIDE:
            options["durability"] = "journaled"
        else:
            options |= {"network": True, "private_networks": True}
        self.sandbox = self.hosts.ask(lambda api: api.create(name, IMAGE, **options))
        self._first_turn = self._run_with_archive(self.task.files, self.task.unpack) + 1

    def work(self) -> None:
        began_ms = now_ms()
        ended_ms = self._drive_from_outside() if self.strategy == OUTSIDE else self._run_agent()
        self.seconds = (ended_ms - began_ms) / 1000
        if self._crashing:
            self._crashing.join()
        # The model has answered the cut call, and has not been asked for that step again.
        self.is_taken_over = self._cut_step is not None
        if self.is_taken_over:
            self.lost_thinking_s, self.recovery_s = 0.0, self._restore_s

    def judge(self) -> None:
        path = f"sandboxes/{self.sandbox}"
        turns = f"{path}/turns?from={self._first_turn}&limit=1000"
        self.turns = self.hosts.ask(lambda api: api.call("GET", turns))
        self.activity = self.hosts.ask(lambda api: api.call("GET", path))["activity"]
        with suppress(BenchError):
            self._run_with_archive(self.task.tests, self.task.judge)
            self.is_correct = True
        self.hosts.ask(lambda api: api.forget(self.sandbox))

    def serve_model(self, handler: Handler, body: bytes) -> None:
        self._messages = json.loads(body)["messages"]
        step = len(self._messages) // 2
        if self.strategy == "full_every_turn":
            self._note_request(step)
            path = f"sandboxes/{self.sandbox}/checkpoints"
            # It fails if the crash comes meanwhile.
            with suppress(BenchError):
                self.hosts.ask(lambda api: api.work(path, None))
        self._think(step)
        command = [*self.task.commands, ""][step]
        handler.respond(200, json.dumps({"choices": [{"message": {"content": command}}]}).encode())

    def note_crash(self) -> None:
        self._crashed_at = time.monotonic()
        if self._thinking_since is not None and self.strategy != OUTSIDE:
            self.lost_thinking_s = self._crashed_at - self._thinking_since
            self._cut_step = self._step

    def _note_request(self, step: int) -> None:
        self._step = step
        if step == self._cut_step:
            self._cut_step = None
        if self._crashed_at is not None and not self.recovery_s:
            self.recovery_s = time.monotonic() - self._crashed_at
        if self.crash and self.crash[0] == step and not self._crashing:
            delay_s = self.crash[1] * self.latencies[step]
            self._crashing = threading.Timer(delay_s, self._crash_sandbox)
            self._crashing.start()

    def _think(self, step: int) -> None:
        self._note_request(step)
        self._thinking_since = since = time.monotonic()
        time.sleep(self.latencies[step])
        if self._thinking_since == since:
            self._thinking_since = None

    def _crash_sandbox(self) -> None:
        pids = list_sandbox_pids([self.sandbox])
        self.note_crash()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self.strategy not in PLAIN:
            path = f"sandboxes/{self.sandbox}/restore"
            self.hosts.ask(lambda api: api.work(path, {"force": True}))
            self._restore_s = time.monotonic() - (self._crashed_at or 0)

    def _exec_through_crash(self, argv: list[str], **options: object) -> float:
        """Returns the time of the command's first output, or else of its end."""

        def run(api: Api) -> float:
            return api.exec(self.sandbox, *argv, **options).responded_ms

        try:
            return self.hosts.ask(run)
        except BenchError:
            if self._crashed_at is None or not self._crashing:
                raise
        self._crashing.join()
        if self.strategy in PLAIN:
            self._start_afresh()
        return self.hosts.ask(run)

    def _start_afresh(self) -> None:
        self.hosts.ask(lambda api: api.forget(self.sandbox))
        self.prepare()
        if self.strategy == "chat_only":
            write = ["sh", "-c", f'printf %s "$0" >{HISTORY}', json.dumps(self._messages)]
            self.hosts.ask(lambda api: api.exec(self.sandbox, *write))

    def _run_agent(self) -> float:
        argv = ["python3", "-c", SMALL_AGENT, f"http://{PRIVATE}/model/{self.name}"]
        argv += [HISTORY] if self.strategy in ("chat_only", "files_only") else []
        options: dict[str, object] = {"key": "agent"}
        if self.strategy == "files_only":
            options["resume"] = shlex.join(argv)
        elif self.strategy != "tidepool":
            options["checkpoint_every_ms"] = 0
        return self._exec_through_crash(argv, **options)

    def _drive_from_outside(self) -> float:
        for step, command in enumerate(self.task.commands):
            self._think(step)
            self._exec_through_crash(["sh", "-c", 'bash -c "$0"; true', command], key=f"s{step}")
        self._think(len(self.task.commands))
        return now_ms()

    def _run_with_archive(self, archive: Path, script: str) -> int:
        """Returns the script's turn."""
        path = f"sandboxes/{self.sandbox}/files/content?path=/archive"
        self.hosts.ask(lambda api: api.call("PUT", path, archive))
        turn = self.hosts.ask(lambda api: api.exec(self.sandbox, "bash", "-ec", script))
        return int(turn.info["turn"])
