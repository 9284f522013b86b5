"""Tasks of real clients whose host dies at a random moment, while nobody decides about a write."""

import random
import shlex
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from hosts import OPS, Host, wait_until_whole
from outside import Outside, run_script
from services import Services

HERE = Path(__file__).resolve().parent
SAFE_WRITES = ["@models=llm.good.test"]
TASKS_PER_KILL = 8
RETRIES = 2
COMMIT = "cd /work; date >>log; git add log; git -c user.name=a -c user.email=a@b.test commit -qm a"
PUSH = "cd /work; git push -q origin"
SDK = f"PYTHONPATH=/sdks python3 -c {shlex.quote((HERE / 'sdk_steps.py').read_text())}"
# The script of each step, and its effect on a server. Calls of a model have none.
STEPS: dict[str, list[tuple[str, str | None]]] = {
    "git": [
        ("git clone -q https://a:b@git.good.test/git/$TASK.git /work", None),
        (COMMIT, None),
        (f"{PUSH} HEAD:refs/heads/preview", "push refs/heads/preview"),
        (f"{PUSH} :preview", "delete refs/heads/preview"),
        (f"{PUSH} HEAD:refs/heads/preview", "push refs/heads/preview"),
        (COMMIT, None),
        (f"{PUSH} HEAD:refs/heads/main", "push refs/heads/main"),
    ],
    "boto3": [
        (f"{SDK} boto3 $TASK create", "first"),
        (f"{SDK} boto3 $TASK upload", "upload"),
        (f"{SDK} boto3 $TASK second", "second"),
    ],
    "mcp": [(f"{SDK} mcp $TASK {title}", title) for title in ("crash", "typo", "crash")],
    "openai": [
        (f"{SDK} openai $TASK plan", None),
        (f"{SDK} openai $TASK batch", "batch"),
        (f"{SDK} openai $TASK report", None),
    ],
}


def install_sdks() -> Path:
    """It may download, so it comes before `Outside`. Sandboxes cannot write bytecode there."""
    venv = Path(subprocess.check_output([OPS / "venv", HERE / "sdks.txt"], text=True).strip())
    load = "import boto3, mcp, openai; openai.OpenAI(api_key='a').chat.completions"
    subprocess.run([venv / "bin/python", "-Ec", load], check=True)
    return next(venv.glob("lib/*/site-packages"))


@dataclass
class Task:
    client: str
    name: str
    seconds: list[float] = field(default_factory=list)
    """The time of each step that has succeeded."""
    failure: str = ""

    def run_until(self, host: Host, end: int) -> None:
        """An agent tries a failed step again, and then gives up."""
        for script, _ in STEPS[self.client][len(self.seconds) : end]:
            if self.failure:
                return
            start = time.monotonic()
            for _ in range(1 + RETRIES):
                result = host.exec(self.name, script)
                if result["turn"]["status"] == {"code": 0}:
                    self.seconds.append(time.monotonic() - start)
                    break
            else:
                self.failure = str(result["turn"].get("egress") or result["text"][-600:])

    def judge(self, effects: Counter[str]) -> Counter[str]:
        def count_wanted(steps: int) -> Counter[str]:
            return Counter(effect for _, effect in STEPS[self.client][:steps] if effect)

        # The step that has failed may or may not have taken effect.
        doubled = (effects - count_wanted(len(self.seconds) + 1)).total()
        swallowed = (count_wanted(len(self.seconds)) - effects).total()
        is_right = not (self.failure or doubled or swallowed)
        print(f"{self.name}: {dict(effects)} {self.failure}", file=sys.stderr)
        return Counter(doubled=doubled, swallowed=swallowed, alone=int(is_right))


class TaskBench:
    def __init__(self, hosts: list[Host], outside: Outside, sdks: Path) -> None:
        self._hosts, self._files, self._sdks = hosts, outside.files, sdks
        self._services = Services(outside)

    def _create_tasks(self, host: Host, names: list[str]) -> list[Task]:
        tasks = [Task(name.split("-")[0], name) for name in names]
        for name in names:
            run_script(f"git init -q --bare -b main git/{name}.git", self._files)
            options = f"--writes once --repeatable {','.join(SAFE_WRITES)} -e TASK={name}"
            host.cli(f"sandbox create {name} root {options} --mount {self._sdks}:/sdks:ro")
        return tasks

    def _time_steps(self) -> dict[str, list[float]]:
        """Runs each task without a fault."""
        tasks = self._create_tasks(self._hosts[0], [f"{client}-control" for client in STEPS])
        for task in tasks:
            task.run_until(self._hosts[1], len(STEPS[task.client]))
            if not task.judge(self._services.effects[task.name])["alone"]:
                raise RuntimeError(f"{task.name} fails without a fault: {task.failure}")
        self._hosts[0].remove_sandboxes()
        return {task.client: task.seconds for task in tasks}

    def _kill_during(
        self, victim: Host, asked: Host, moments: list[tuple[Task, int, float]]
    ) -> int:
        """Each task has a step, and a time within it. Returns the number of cut steps."""
        with ThreadPoolExecutor(len(moments)) as threads:
            list(threads.map(lambda moment: moment[0].run_until(asked, moment[1]), moments))
            lead = max(seconds for _, _, seconds in moments)

            def go_on(task: Task, seconds: float) -> None:
                time.sleep(lead - seconds)
                task.run_until(asked, len(STEPS[task.client]))

            rests = [threads.submit(go_on, task, seconds) for task, _, seconds in moments]
            time.sleep(lead)
            victim.kill_machine()
            cut = sum(not rest.done() for rest in rests)
            for rest in rests:
                rest.result()
        return cut

    def measure(self, count: int) -> dict[str, object]:
        seconds, clients = self._time_steps(), list(STEPS)
        total: Counter[str] = Counter()
        for kill, first in enumerate(range(0, count, TASKS_PER_KILL)):
            victim, asked = self._hosts[kill % 3], self._hosts[(kill + 1) % 3]
            numbers = range(first, min(first + TASKS_PER_KILL, count))
            tasks = self._create_tasks(victim, [f"{clients[n % 4]}-{n}" for n in numbers])
            moments = []
            for task in tasks:
                times = seconds[task.client]
                [step] = random.choices(range(len(times)), times)
                moments.append((task, step, random.uniform(0, times[step])))
            total["cut"] += self._kill_during(victim, asked, moments)
            for task in tasks:
                total += task.judge(self._services.effects[task.name])
            victim.revive()
            asked.remove_sandboxes()
            wait_until_whole(self._hosts)
        return {
            "tasks": count,
            "interrupted_tasks": total["cut"],
            "doubled_in_tasks": total["doubled"],
            "swallowed_writes": total["swallowed"],
            "finished_alone_share": total["alone"] / count,
            "safe_writes": SAFE_WRITES,
        }
