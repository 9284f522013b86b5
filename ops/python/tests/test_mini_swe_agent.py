import mini_agent
import pytest
from cluster import IMAGE
from minisweagent.models.test_models import DeterministicModel, make_output

from tidepool import NotFoundError
from tidepool.adapters.mini_swe_agent import SUBMIT_LINE, TidepoolEnvironment


def test_example_runs_until_the_agent_submits():
    commands = ["echo $((6 * 7)) >/answer", f"echo {SUBMIT_LINE}"]
    outputs = [make_output("", [{"command": command}]) for command in commands]
    assert mini_agent.main(IMAGE, DeterministicModel(outputs=outputs)) == "42\n"


def test_environment_reports_failures_and_ends_when_dropped(client):
    environment = TidepoolEnvironment(image=IMAGE, cwd="/testbed")
    result = environment.execute({"command": f"echo {SUBMIT_LINE} >&2; pwd; false"})
    assert (result["output"], result["returncode"]) == (f"{SUBMIT_LINE}\n/testbed\n", 1)
    assert environment.execute({"command": "sleep infinity"}, timeout=1)["returncode"] == -1
    name = environment.sandbox.name
    del environment
    with pytest.raises(NotFoundError):
        client.get(name)
