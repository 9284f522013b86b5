import asyncio
import os

import inspect_ai
import pytest
from cluster import IMAGE, long
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.util._restic import resolver
from inspect_task import keep_number

from tidepool.adapters.inspect_ai import TidepoolEnvironment, skips_untouched_servers
from tidepool.adapters.turns import read_turn_options

SET = "tmux new -d bash --norc; tmux send 'x=21; tmux wait -S set' Enter; tmux wait set"
DOUBLE = "tmux send 'echo $((x *= 2)) >/x; tmux wait -S got' Enter && tmux wait got && cat /x"


@pytest.fixture
def restic():
    """Spares inspect_ai its download."""
    path = resolver.cache_path(resolver._current_platform())
    path.symlink_to(os.environ["TIDEPOOL_TEST_RESTIC"])


def call_tool(name, **arguments):
    output = ModelOutput.for_tool_call("mockllm", name, arguments)
    output.usage = ModelUsage()  # Counting tokens needs a download.
    return output


def list_samples(client):
    return [info for info in client.list_sandboxes() if info.name.startswith("inspect-")]


@long
def test_resumed_evaluation_gets_its_processes_back(client, restic, tmp_path):
    steps = []

    def answer(messages, *_):
        results = [message.text for message in messages if message.role == "tool"]
        steps.append(len(results))
        if steps == [0, 1]:
            # The resumed sample must not see this change, which comes after its checkpoint.
            [sample] = list_samples(client)
            client.get(sample.id).exec(DOUBLE, check=True)
            raise RuntimeError("the evaluation crashes")
        if len(results) < 2:
            return call_tool("bash", command=DOUBLE if results else SET)
        return call_tool("submit", answer=results[-1])

    model = get_model("mockllm/model", custom_outputs=answer)
    for status in ["error", "success"]:
        _, [log] = inspect_ai.eval_set(
            keep_number(IMAGE), str(tmp_path), model=model, retry_attempts=1, retry_immediate=False
        )
        assert log.status == status, log.error
        assert log.error is None or "the evaluation crashes" in log.error.message, (
            log.error.traceback
        )
        assert [info.state for info in list_samples(client)] == ["dead"]
    assert steps == [0, 1, 1, 2]
    assert log.results.scores[0].metrics["accuracy"].value == 1
    asyncio.run(TidepoolEnvironment.cli_cleanup(None))
    assert list_samples(client) == []


def test_sample_without_checkpoints_leaves_no_sandbox(client, tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEPOOL_IMAGE", IMAGE)
    sample = Sample("nothing", files={"given": "some text"}, setup="grep text given")
    task = inspect_ai.Task([sample], solver=[], sandbox="tidepool")
    [log] = inspect_ai.eval(task, model="mockllm/model", log_dir=str(tmp_path))
    assert log.status == "success", log.error
    assert list_samples(client) == []


def test_variable_for_untouched_servers_takes_the_usual_words_and_refuses_others(monkeypatch):
    name = "TIDEPOOL_SKIP_UNTOUCHED_SERVERS"
    for word, is_on in {"1": True, "true": True, "0": False, "off": False, "": False}.items():
        monkeypatch.setenv(name, word)
        assert skips_untouched_servers() is is_on
    monkeypatch.setenv(name, "maybe")
    with pytest.raises(ValueError, match=name):
        skips_untouched_servers()


def test_variables_name_model_servers_and_the_durability(monkeypatch):
    monkeypatch.setenv("TIDEPOOL_MODEL_AT", "10.0.0.7:8200, @models")
    monkeypatch.setenv("TIDEPOOL_DURABILITY", "journaled")
    options = {"model_at": ("10.0.0.7:8200", "@models"), "durability": "journaled"}
    assert read_turn_options() == options
    monkeypatch.setenv("TIDEPOOL_DURABILITY", "later")
    with pytest.raises(ValueError, match="TIDEPOOL_DURABILITY"):
        read_turn_options()
