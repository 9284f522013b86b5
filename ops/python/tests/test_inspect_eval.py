import asyncio
import os
from collections import Counter
from contextlib import suppress

import inspect_ai
import pytest
from cluster import IMAGE, long
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.scorer import includes
from inspect_ai.solver import solver
from inspect_ai.tool import bash_session
from inspect_ai.util import LimitExceededError, SandboxEnvironmentSpec, sandbox, time_limit
from inspect_ai.util._restic import resolver
from inspect_task import keep_number
from masking import REASON, mask_sandbox

from tidepool.adapters.inspect_ai import (
    TidepoolConfig,
    TidepoolEnvironment,
    skips_untouched_servers,
)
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


async def call_after_mask(way):
    await asyncio.to_thread(mask_sandbox, sandbox().as_type(TidepoolEnvironment).sandbox)
    match way:
        case "command" | "always":
            await sandbox().exec(["true"])
        case "failed":
            with suppress(FileNotFoundError):
                await sandbox().read_file("/absent")
        case "cancelled" | "always-cancelled":
            with suppress(LimitExceededError), time_limit(1):
                await sandbox().exec(["sleep", "infinity"])
        case "swallowed":
            with suppress(Exception):
                await sandbox().write_file("/answer", "42")


def evaluate_with_masks(ways, config, log_dir, **options):
    """Masks the first attempt of each sample but `wrong`. The scorer asks no sandbox."""
    attempts, was_recorded = Counter(), {}

    async def solve(state, _):
        way = state.sample_id
        attempts[way] += 1
        if way.startswith("always") or (attempts[way] == 1 and way != "wrong"):
            await call_after_mask(way)
            was_recorded[way] = state.store.get("tidepool", {}).get("masked", False)
        else:
            answer = "41" if way == "wrong" else "42"
            state.output.completion = (await sandbox().exec(["echo", answer])).stdout
        return state

    task = inspect_ai.Task(
        [Sample("nothing", target="42", id=way) for way in ways],
        solver=solver(name="solve")(lambda: solve)(),
        scorer=includes(),
        sandbox=SandboxEnvironmentSpec("tidepool", config),
    )
    [log] = inspect_ai.eval(task, model="mockllm/model", log_dir=str(log_dir), **options)
    assert log.status == "success", log.error
    return log, attempts, was_recorded


MASKED_WAYS = ["command", "failed", "cancelled", "swallowed", "finished"]


def test_store_has_the_mask_after_each_call_and_before_the_removal(tmp_path):
    log, _, was_recorded = evaluate_with_masks(MASKED_WAYS, TidepoolConfig(image=IMAGE), tmp_path)
    assert was_recorded == {way: way != "finished" for way in MASKED_WAYS}
    for sample in log.samples:
        assert sample.error is None and sample.store["tidepool"]["masked"], sample.id


@pytest.mark.parametrize("by_variable", [False, True])
def test_masked_samples_are_retried_or_left_out_of_the_mean(
    client, tmp_path, monkeypatch, by_variable
):
    monkeypatch.setenv("TIDEPOOL_RAISE_ON_MASK", str(by_variable))
    config = TidepoolConfig(image=IMAGE, raise_on_mask=not by_variable)
    dropped = ["always", "always-cancelled"]
    ways = [*MASKED_WAYS, *dropped, "wrong"]
    options = {"retry_on_error": 1, "fail_on_error": False}
    log, attempts, _ = evaluate_with_masks(ways, config, tmp_path, **options)
    assert attempts == {way: 1 if way == "wrong" else 2 for way in ways}
    assert log.results.scores[0].metrics["accuracy"].value == pytest.approx(5 / 6)
    errors = {sample.id: sample.error.message for sample in log.samples if sample.error}
    assert sorted(errors) == dropped and all(REASON in text for text in errors.values())
    assert list_samples(client) == []


def test_server_of_bash_session_depends_on_start_times_only_while_it_has_a_job(tmp_path):
    warnings = []

    async def note_warning():
        async with await sandbox().as_type(TidepoolEnvironment).sandbox.fork() as fork:
            assert fork.last_restore.processes_restored and not fork.masked
            warnings.append(fork.last_restore.sandbox.programs_at_risk or "")

    async def solve(state, _):
        await bash_session()(action="type_submit", input="sleep infinity &")
        await note_warning()
        job = await sandbox().exec_remote(["sleep", "infinity"])
        await note_warning()
        await job.kill()
        return state

    spec = SandboxEnvironmentSpec("tidepool", TidepoolConfig(image=IMAGE))
    steps = solver(name="solve")(lambda: solve)()
    task = inspect_ai.Task([Sample("nothing")], solver=steps, sandbox=spec)
    [log] = inspect_ai.eval(task, model="mockllm/model", log_dir=str(tmp_path))
    assert log.status == "success", log.error
    assert ["start times" in warning for warning in warnings] == [False, True]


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
