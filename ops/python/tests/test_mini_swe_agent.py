import mini_agent
import pytest
from cluster import IMAGE
from masking import REASON, mask_sandbox
from minisweagent.agents.default import DefaultAgent
from minisweagent.models.test_models import DeterministicModel, make_output
from minisweagent.run.benchmarks.swebench import get_sb_environment

from tidepool import MaskedError, NotFoundError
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


def test_command_goes_on_after_its_time_limit_also_in_a_fork_and_after_a_restore():
    environment = TidepoolEnvironment(image=IMAGE, cwd="/testbed")
    script = "until [ -e go ]; do sleep 0.1; done; echo text; echo once >>late"
    assert environment.execute({"command": script}, timeout=3)["returncode"] == -1
    sandbox, finish = environment.sandbox, "touch go; until [ -s late ]; do sleep 0.1; done"
    sandbox.restore(force=True)
    with sandbox.fork() as fork:
        for one in [fork, sandbox]:
            assert one.exec(f"{finish}; cat late", timeout=60).text == "once\n"
    environment.cleanup()


def test_trajectory_has_the_mask():
    environment = TidepoolEnvironment(image=IMAGE)
    assert environment.serialize()["info"]["tidepool"]["masked"] is False
    environment.sandbox.exec("touch /a", key="k")
    environment.sandbox.rollback("@1")
    environment.sandbox.exec("touch /a", key="k")
    assert environment.serialize()["info"]["tidepool"]["masked"] is True
    environment.cleanup()


def test_masked_run_ends_with_an_error_in_place_of_its_submission():
    environment = TidepoolEnvironment(image=IMAGE, raise_on_mask=True)
    model = DeterministicModel(outputs=[make_output("", [{"command": f"echo {SUBMIT_LINE}"}])])
    agent = DefaultAgent(model, environment, system_template="", instance_template="")
    environment.get_template_vars()
    mask_sandbox(environment.sandbox)
    with pytest.raises(MaskedError, match=REASON):
        agent.run()
    info = agent.serialize()["info"]
    assert (info["exit_status"], info["tidepool"]["masked"]) == ("MaskedError", True)
    environment.cleanup()


def test_command_that_cannot_start_is_an_observation():
    environment = TidepoolEnvironment(image=IMAGE, cwd="/testbed")
    assert environment.execute({"command": "mv /testbed /old"})["returncode"] == 0
    for command, why in [("ls", "/testbed"), ("echo \0", "NUL"), ("echo \ud800", "")]:
        result = environment.execute({"command": command})
        assert result["returncode"] == -1 and why in result["exception_info"], result
    environment.cleanup()


@pytest.mark.parametrize("settings", [{}, {"image": "absent"}])
def test_swe_bench_runner_uses_the_image_of_each_instance(settings):
    name = f"{TidepoolEnvironment.__module__}.TidepoolEnvironment"
    config = {"environment": {"environment_class": name, **settings}}
    environment = get_sb_environment(config, {"instance_id": "a__b-1", "image_name": IMAGE})
    assert environment.sandbox.describe().image == IMAGE
    environment.cleanup()
