"""Unchanged agents inside sandboxes ask a trainer at a private address, while hosts die."""

import json
import os
import re
import shutil
import subprocess
import threading
import time
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from cluster import HOSTS, SOCKETS, inject_fault

from rig import MODEL, count_replies, serve_model
from test_verifiers import CONFIG

TRAINER = "10.99.0.100"
BASH_ROLLOUTS, OTHER_ROLLOUTS = map(int, os.getenv("TIDEPOOL_ROLLOUTS", "8,2").split(","))
STEPS = 3
THINKING_S = 1
DEATH_EVERY_S = 20
HARBOR_TASK = Path(__file__).parents[2] / "ops/python/examples/harbor_task"


def ask_lasting_host(*words):
    """Asks again while the store changes its leader."""
    argv = ["tidepool", f"--socket={SOCKETS[0]}", "--json", *words]
    env = {"PATH": os.environ["PATH"]}
    while True:
        done = subprocess.run(argv, env=env, capture_output=True, text=True, check=False)
        if "cannot reach its cluster" not in done.stderr:
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)
        time.sleep(0.2)


class Trainer:
    """Never gives the same reply twice. Its tools print the time, and the name of their sandbox."""

    def __init__(self, *team):
        self.team = team
        self.asked = defaultdict(list)
        """The steps that each sandbox has asked for, but for its first."""
        self.turns = {}
        """The turns of each sandbox, when it last asked for its last step."""
        self.has_asked, self.last_asker, self.kills = threading.Event(), None, 0

    def __call__(self, messages):
        step = count_replies(messages)
        names = re.findall(r"sandbox=([\w-]+)", json.dumps(messages))
        for name in names[-1:]:
            self.asked[name].append(step)
            if step == STEPS:
                self.turns[name] = ask_lasting_host("turn", "list", name, *self.team)
            else:
                self.last_asker = name
                self.has_asked.set()
        time.sleep(THINKING_S)
        if step == STEPS:
            return {"content": "Done."}
        command = f"echo {step} >>steps; date +%s%N; echo sandbox=$(uname -n)"
        function = {"name": "bash", "arguments": json.dumps({"command": command})}
        call = {"index": 0, "id": f"call_{uuid.uuid4().hex}", "type": "function"}
        return {"tool_calls": [call | {"function": function}]}

    def check_calls(self, rollouts):
        """Each call is a turn, and only a rollout with an incident has lost calls."""
        assert len(self.turns) == rollouts
        events = ask_lasting_host("events", "--kind=incident", "--limit=1000", *self.team)
        failovers = [e["sandbox"] for e in events["events"] if e["kind"] == "incident.failover"]
        for name, turns in self.turns.items():
            commands = [turn["command"] for turn in turns]
            assert commands.count(f"(answer of {MODEL})") >= STEPS, commands
            assert commands.count(f"(request to {MODEL})") >= STEPS, commands
            assert len(self.asked[name]) - STEPS <= failovers.count(name), self.asked[name]
        repeated = sum(len(steps) - STEPS for steps in self.asked.values())
        hit = len(self.turns.keys() & set(failovers))
        assert hit > 0
        print(f"{rollouts} rollouts, {self.kills} kills, {hit} failed over, {repeated} calls again")
        return set(failovers)


@contextmanager
def kill_hosts(trainer):
    """Kills the host of a sandbox that has just asked. The first host only has the gateway."""
    done = threading.Event()

    def kill_until_done():
        while not done.is_set():
            if not trainer.has_asked.wait(0.1):
                continue
            shown = ask_lasting_host("sandbox", "show", trainer.last_asker, *trainer.team)
            inject_fault(f"kill-machine {shown['host'].removeprefix('host-')}")
            trainer.kills += 1
            done.wait(DEATH_EVERY_S / 2)
            inject_fault("revive-host any")
            done.wait(DEATH_EVERY_S / 2)
            trainer.has_asked.clear()

    ask_lasting_host("host", "drain", "host-0")
    try:
        with ThreadPoolExecutor() as pool:
            killer = pool.submit(kill_until_done)
            try:
                yield
            finally:
                done.set()
            killer.result()
    finally:
        ask_lasting_host("host", "drain", "host-0", "--undo")


@pytest.fixture(scope="module")
def token():
    ask_lasting_host(
        "team", "create", "lab", "--image=*", "--own-size", f"--model-at={TRAINER}:8200"
    )
    return ask_lasting_host("token", "create", "trainer", "--team=lab")["token"]


@pytest.mark.parametrize(
    ("harness", "image_fixture", "rollouts"),
    [("bash", "image", BASH_ROLLOUTS), ("claude_code", "claude_image", OTHER_ROLLOUTS)],
)
def test_harness_of_verifiers_loses_no_step(
    request, monkeypatch, token, harness, image_fixture, rollouts
):
    image = request.getfixturevalue(image_fixture)
    gateway = f"http://{HOSTS[0].split(':')[0]}:3000"
    variables = {"E2B_API_URL": gateway, "E2B_SANDBOX_URL": gateway, "E2B_API_KEY": token}
    variables |= {"PYTHONPATH": str(Path(__file__).parent), "MODEL_API_KEY": "none"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    trainer = Trainer("--team=lab")
    program = Path(os.environ["TIDEPOOL_TEST_VERIFIERS"], "bin/vf-eval")
    # The taskset has an open and a restricted task.
    options = ["-r", str(rollouts // 2), "-c", "4", "--env.agent.harness.id", harness]
    with serve_model(trainer) as url, kill_hosts(trainer):
        config = CONFIG.format(model=MODEL, url=url, image=image, address=TRAINER)
        Path("tidepool.toml").write_text(config.replace("max_concurrent = 1\n", ""))
        subprocess.run([program, "@", "tidepool.toml", "--no-rich", *options], check=True)

    [results] = Path("outputs").rglob("traces.jsonl")
    traces = [json.loads(line)["traces"][0] for line in results.read_text().splitlines()]
    assert [trace["errors"] for trace in traces if not trace["ok"]] == []
    assert [trace["rewards"]["each_step_once"]["score"] for trace in traces] == [1] * rollouts
    marked = trainer.check_calls(rollouts)
    for trace in traces:
        dead_branches = trace["metrics"]["branches"] - 1
        assert trace["metrics"]["calls"] <= STEPS + 1 + dead_branches
        name = re.search(r"sandbox=([\w-]+)", json.dumps(trace))[1]
        assert not dead_branches or name in marked
    print(sum(trace["metrics"]["branches"] - 1 for trace in traces), "dead branches")


def test_installed_agent_of_harbor_loses_no_step(claude_image, monkeypatch, tmp_path):
    task = shutil.copytree(HARBOR_TASK, tmp_path / "task")
    settings = '[environment]\nworkdir = "/app"\nnetwork_mode = "no-network"\n'
    (task / "task.toml").write_text(settings)
    judge = '[ "$(xargs </app/steps)" = "0 1 2" ]; echo $((!$?)) >/logs/verifier/reward.txt'
    (task / "tests/test.sh").write_text(f"#!/bin/bash\n{judge}\n")
    monkeypatch.setenv("PYTHONPATH", str(HARBOR_TASK.parents[1]))
    monkeypatch.setenv("ANTHROPIC_API_KEY", "none")
    monkeypatch.setenv("ANTHROPIC_BASE_URL", f"http://{TRAINER}:8201")
    command = [Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor"), "run", "--path", task]
    command += ["--agent", "claude-code", "--model", MODEL, "--jobs-dir", tmp_path / "jobs"]
    command += ["--n-attempts", str(OTHER_ROLLOUTS), "--n-concurrent", "4"]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment"]
    for option in [f"image={claude_image}", f"model_at={TRAINER}:8201", "agent=claude"]:
        command += ["--ek", option]
    trainer = Trainer()
    with serve_model(trainer, (TRAINER, 8201)), kill_hosts(trainer):
        subprocess.run(command, check=True)

    trials = [json.loads(path.read_text()) for path in tmp_path.glob("jobs/*/*/result.json")]
    assert [trial["exception_info"] for trial in trials] == [None] * OTHER_ROLLOUTS
    assert {trial["verifier_result"]["rewards"]["reward"] for trial in trials} == {1}
    trainer.check_calls(OTHER_ROLLOUTS)
