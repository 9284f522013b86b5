import json
import os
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
