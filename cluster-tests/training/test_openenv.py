"""`openenv harbor rollout` with the sandbox `e2b`. Its harness types into a shell in tmux."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from cluster import inject_fault

from rig import MODEL, count_replies, list_e2b_sandboxes, serve_model

TASK = Path(__file__).parents[2] / "ops/python/examples/harbor_task"
# Between the two lines, the result exists only in the memory of the shell.
LINES = ["result=$(($(cat question))); rm question\n", "echo $result >answer\n"]


def test_shell_of_the_agent_keeps_its_variable_when_its_host_dies(image, monkeypatch):
    task = shutil.copytree(TASK, Path("tasks/sum"))
    (task / "task.toml").write_text('[environment]\nnetwork_mode = "no-network"\n')
    (task / "environment/Dockerfile").write_text(f"FROM {image}\nWORKDIR /app\nCOPY question .\n")
    killed = []

    def reply(messages):
        step = count_replies(messages)
        if step == 1:
            killed.extend(list_e2b_sandboxes())
            inject_fault(f"kill-host {killed[0]}")
        commands = [{"keystrokes": line, "duration": 1} for line in LINES[step : step + 1]]
        plan = {"analysis": "", "plan": "", "commands": commands, "task_complete": not commands}
        return {"content": json.dumps(plan)}

    monkeypatch.setenv("OPENENV_SANDBOXES", "e2b")
    command = [Path(os.environ["TIDEPOOL_TEST_OPENENV"], "bin/openenv"), "harbor", "rollout"]
    command += ["--dataset", "./tasks", "--sandbox", "e2b", "--harness", "terminus-2"]
    command += ["--expose", "direct", "--trials-dir", "trials", "--out", "results.json"]
    with serve_model(reply) as url:
        subprocess.run([*command, "--llm-url", url, "--model", MODEL], check=True)

    [result] = json.loads(Path("results.json").read_text())
    assert (result["reward"], result["n_turns"], len(killed)) == (1, 4, 1)
    assert list_e2b_sandboxes() == []
