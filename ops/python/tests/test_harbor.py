import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from cluster import IMAGE, long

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
