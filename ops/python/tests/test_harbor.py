import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from cluster import IMAGE, long
from masking import REASON

TASK = Path(__file__).parents[1] / "examples/harbor_task"


@long
@pytest.mark.parametrize(("agent", "reward"), [("oracle", 1), ("nop", 0)])
def test_example_task_is_rewarded_only_if_solved(client, tmp_path, agent, reward):
    harbor = Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor")
    command = [harbor, "run", "--path", TASK, "--agent", agent, "--jobs-dir", tmp_path]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment", "--ek", f"image={IMAGE}"]
    subprocess.run(command, cwd=tmp_path, check=True)
    [trial] = [json.loads(path.read_text()) for path in tmp_path.glob("*/*/result.json")]
    assert trial["exception_info"] is None
    assert trial["verifier_result"]["rewards"] == {"reward": reward}
    assert not any(info.name.startswith("harbor-") for info in client.list_sandboxes())


@long
def test_task_with_only_a_dockerfile_is_solved_by_its_oracle(tmp_path):
    task = shutil.copytree(TASK, tmp_path / "built_task")
    (task / "task.toml").write_text('[environment]\nnetwork_mode = "no-network"\ncpus = 0.5\n')
    (task / "environment/Dockerfile").write_text(
        f"FROM {IMAGE}\nRUN useradd -m solver\nUSER solver\nWORKDIR /app\nCOPY question .\n"
        "HEALTHCHECK --interval=1s --retries=99 CMD test -e asked\n"
        'ENTRYPOINT ["sh", "-c", "sleep 5; mv question asked; exec \\"$@\\"", "sh"]\n'
    )
    (task / "solution/solve.sh").write_text("#!/bin/bash\necho $(($(cat asked))) >answer\n")
    harbor, jobs = Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor"), tmp_path / "jobs"
    command = [harbor, "run", "--path", task, "--agent", "oracle", "--jobs-dir", jobs]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment"]
    subprocess.run(command, cwd=tmp_path, check=True)
    [trial] = [json.loads(path.read_text()) for path in jobs.glob("*/*/result.json")]
    assert trial["exception_info"] is None
    assert trial["verifier_result"]["rewards"] == {"reward": 1.0}


SIDECAR = """
services:
  main:
    depends_on: {judge: {condition: service_healthy}}
    volumes: [mail:/mail]
  judge:
    image: ${MAIN_IMAGE_NAME}
    command: sh -c 'echo $$((6 * 7)) >/mail/hint; echo $MEMORY >/verdict; exec sleep 999'
    healthcheck: {test: test -s /verdict, interval: 1s, retries: 99}
    volumes: [mail:/mail, '${HOST_VERIFIER_LOGS_PATH}:${ENV_VERIFIER_LOGS_PATH}']
volumes: {mail: }
"""
COLLECTION = """
artifacts = [{source = "/kept", service = "judge"}]
[[verifier.collect]]
service = "judge"
command = "cat /verdict /mail/sent >/kept"
[environment]
network_mode = "no-network"
memory_mb = 512
"""


@long
def test_task_with_a_sidecar_is_solved_and_its_artifact_collected(tmp_path):
    task = shutil.copytree(TASK, tmp_path / "sidecar_task")
    (task / "task.toml").write_text(COLLECTION)
    (task / "environment/Dockerfile").write_text(f"FROM {IMAGE}\nWORKDIR /app\n")
    (task / "environment/docker-compose.yaml").write_text(SIDECAR)
    (task / "solution/solve.sh").write_text(
        "#!/bin/bash\ngetent hosts judge && cp /mail/hint answer && echo done >/mail/sent\n"
    )
    harbor, jobs = Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor"), tmp_path / "jobs"
    command = [harbor, "run", "--path", task, "--agent", "oracle", "--jobs-dir", jobs]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment"]
    subprocess.run(command, cwd=tmp_path, check=True)
    [trial] = [json.loads(path.read_text()) for path in jobs.glob("*/*/result.json")]
    assert trial["exception_info"] is None
    assert trial["verifier_result"]["rewards"] == {"reward": 1.0}
    assert [path.read_text() for path in jobs.rglob("kept")] == ["512M\ndone\n"]


ALWAYS = 99
TIME_LIMIT = "[agent]\ntimeout_sec = 15\n"
OWN_VERIFIER = '[verifier]\nenvironment_mode = "separate"\n'


def write_task(root, name, way, masked_attempts, *, answer=42, settings=""):
    """Writes a task for `DisturbedAgent`, which counts its attempts in the file `name`."""
    task = shutil.copytree(TASK, root / "tasks" / name)
    (task / "instruction.md").write_text(f"{way} {masked_attempts} {answer} {root / name}")
    (task / "task.toml").write_text((TASK / "task.toml").read_text() + settings)
    return task


def start_job(root, *options):
    harbor = Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor")
    command = [harbor, "run", "--path", root / "tasks", "--jobs-dir", root / "jobs"]
    command += ["--agent", "harbor_agent:DisturbedAgent", "--max-retries", "1", *options]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment", "--ek", f"image={IMAGE}"]
    path = f"{os.environ['PYTHONPATH']}:{Path(__file__).parent}"
    return subprocess.Popen(command, cwd=root, env=os.environ | {"PYTHONPATH": path})


def read_json(root, pattern):
    [path] = root.glob(f"jobs/*/{pattern}")
    return json.loads(path.read_text())


def list_trials(client):
    return [info for info in client.list_sandboxes() if info.name.startswith("harbor-")]


@long
def test_masked_trials_are_retried_or_left_out_of_the_mean(client, tmp_path):
    retried = ["command", "swallowed", "finished", "cancelled"]
    for way in retried:
        write_task(tmp_path, way, way, 1, settings=TIME_LIMIT)
    write_task(tmp_path, "wrong", "command", 0, answer=41)
    write_task(tmp_path, "always", "command", ALWAYS)
    write_task(tmp_path, "idle", "idle", ALWAYS, settings=TIME_LIMIT + OWN_VERIFIER)
    steps = write_task(tmp_path, "steps", "", 0, settings='[[steps]]\nname = "a"\n')
    (steps / "task.toml").write_text((steps / "task.toml").read_text() + '[[steps]]\nname = "b"\n')
    for step, masked_attempts in {"a": 0, "b": ALWAYS}.items():
        (steps / "steps" / step).mkdir(parents=True)
        instruction = f"command {masked_attempts} 42 {tmp_path / 'steps'}"
        (steps / "steps" / step / "instruction.md").write_text(instruction)

    assert start_job(tmp_path, "--ek", "raise_on_mask=true").wait() == 0
    attempts = {
        task.name: len((tmp_path / task.name).read_text()) for task in steps.parent.iterdir()
    }
    assert attempts == dict.fromkeys(retried, 2) | {"wrong": 1, "always": 2, "idle": 1, "steps": 4}
    [result] = read_json(tmp_path, "result.json")["stats"]["evals"].values()
    assert result["metrics"] == [{"mean": 4 / 5}]
    assert (
        REASON in read_json(tmp_path, "always*/result.json")["exception_info"]["exception_message"]
    )
    masked = tmp_path.glob("jobs/*/*/tidepool-incidents.json")
    names = {
        path.parent.name.split("__")[0] for path in masked if json.loads(path.read_text())["masked"]
    }
    assert names == {"always", "idle", "steps"}
    assert list_trials(client) == []


@long
def test_trial_that_ends_at_its_time_limit_has_its_mask_beside_its_result(tmp_path):
    write_task(tmp_path, "cancelled", "cancelled", 1, settings=TIME_LIMIT)
    assert start_job(tmp_path, "--disable-verification").wait() == 0
    error = read_json(tmp_path, "*/result.json")["exception_info"]
    assert error["exception_type"] == "AgentTimeoutError"
    assert read_json(tmp_path, "*/tidepool-incidents.json")["masked"]


@long
def test_interrupted_job_does_not_retry_its_masked_trial(client, tmp_path):
    write_task(tmp_path, "cancelled", "cancelled", 1)
    with start_job(tmp_path, "--ek", "raise_on_mask=true") as job:

        def is_waiting(info):
            commands = client.get(info.id).list_commands() if info.state == "running" else []
            return any(command.argv[-1] == "sleep infinity" for command in commands)

        while job.poll() is None and not any(map(is_waiting, list_trials(client))):
            time.sleep(0.1)
        job.send_signal(signal.SIGINT)
    assert (tmp_path / "cancelled").read_text() == "."
    assert list_trials(client) == []
