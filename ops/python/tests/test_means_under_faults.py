"""Harbor and inspect_ai report the mean of an undisturbed run while hosts die and the store stalls.

The harnesses run as the manual's recipes say, and know nothing of the faults. TIDEPOOL_LONG=1 takes
20 trials in place of 4.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import inspect_ai
import pytest
from cluster import IMAGE, SOCKETS, find_daemon, inject_fault, kill_host, long
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.scorer import CORRECT, INCORRECT, Score, accuracy, scorer
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import bash
from inspect_ai.util import SandboxEnvironmentSpec, sandbox

from tidepool import DeadSandboxError, NotFoundError
from tidepool.adapters.inspect_ai import TidepoolConfig

IS_LONG = os.getenv("TIDEPOOL_LONG") == "1"
TRIALS, ROUNDS_OF_FAULTS, MIN_MASKED = (20, 3, 3) if IS_LONG else (4, 1, 1)
TRIALS_AT_ONCE = 3 if IS_LONG else 4
# Each fault can spoil one attempt of a trial, and a busy machine can spoil further ones.
RETRIES = 2 * ROUNDS_OF_FAULTS + 4
# The limit keeps the manual's rule for slack. A stall outlasts it, and so changes the answer.
WORK = "timeout 15 sh -c 'for _ in 1 2 3 4 5 6; do sleep 0.5; done'"
STALL_S = 17
ANSWERS = {f"task{number:02}": 42 - number % 2 for number in range(TRIALS)}


@dataclass
class Run:
    mean: float
    rewards: dict[str, float]
    masked_and_retried: set[str]


def write_solution(answer):
    """A command that is lost, or that counts twice, gives a wrong answer too."""
    return f"echo -n 4 >>answer; {WORK} && echo {answer % 10} >>answer"


def run_harbor(directory):
    for name, answer in ANSWERS.items():
        example = Path(__file__).parents[1] / "examples/harbor_task"
        task = shutil.copytree(example, directory / "tasks" / name)
        (task / "solution/solve.sh").write_text(f"#!/bin/bash\n{write_solution(answer)}\n")
    command = [Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor"), "run", "--quiet"]
    command += ["--path", "tasks", "--agent", "oracle", "--n-concurrent", str(TRIALS_AT_ONCE)]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment", "--ek", f"image={IMAGE}"]
    command += ["--ek", "raise_on_mask=true", "--max-retries", str(RETRIES)]
    subprocess.run(command, cwd=directory, check=True)
    [job] = directory.glob("jobs/*")
    [result] = json.loads((job / "result.json").read_text())["stats"]["evals"].values()
    trials = [json.loads(path.read_text()) for path in job.glob("*/result.json")]
    assert [trial["exception_info"] for trial in trials] == [None] * TRIALS
    retry = r"Trial (\w+?)__\w+ failed with exception .*RuntimeRequestError.* Retrying"
    return Run(
        result["metrics"][0]["mean"],
        {trial["task_name"]: trial["verifier_result"]["rewards"]["reward"] for trial in trials},
        set(re.findall(retry, (job / "job.log").read_text())),
    )


def answer_as_model(messages, *_):
    if messages[-1].role == "tool":
        output = ModelOutput.from_content("mockllm", "done")
    else:
        output = ModelOutput.for_tool_call("mockllm", "bash", {"command": messages[-1].text})
    output.usage = ModelUsage()  # Counting tokens needs a download.
    return output


@scorer(metrics=[accuracy()])
def check_answer():
    async def score(*_):
        answer = await sandbox().read_file("answer")
        return Score(value=CORRECT if answer == "42\n" else INCORRECT)

    return score


def run_inspect(directory):
    samples = [Sample(write_solution(answer), id=name) for name, answer in ANSWERS.items()]
    [log] = inspect_ai.eval(
        inspect_ai.Task(samples, solver=[use_tools(bash()), generate()], scorer=check_answer()),
        model=get_model("mockllm/model", custom_outputs=answer_as_model),
        sandbox=SandboxEnvironmentSpec("tidepool", TidepoolConfig(image=IMAGE, raise_on_mask=True)),
        log_dir=str(directory),
        max_samples=TRIALS_AT_ONCE,
        retry_on_error=RETRIES,
        fail_on_error=False,
    )
    assert log.status == "success", log.error
    assert [sample.error for sample in log.samples] == [None] * TRIALS
    retries = [(sample.id, retry) for sample in log.samples for retry in sample.error_retries]
    return Run(
        log.results.scores[0].metrics["accuracy"].value,
        {sample.id: sample.scores["check_answer"].as_str() == CORRECT for sample in log.samples},
        {name for name, retry in retries if "MaskedError" in retry.message},
    )


def list_trials(client):
    prefixes = ("harbor-", "inspect-")
    return [info for info in client.list_sandboxes() if info.name.startswith(prefixes)]


def wait_for_victim(client, spared, has_ended):
    """Returns a sandbox that is working on its answer, or None once the harness has ended."""
    while not has_ended.wait(0.1):
        for info in list_trials(client):
            if info.state != "running" or info.id in spared:
                continue
            with suppress(NotFoundError, DeadSandboxError):
                lines = [" ".join(job.argv) for job in client.get(info.id).list_commands()]
                if any(WORK in line or "solve.sh) >" in line for line in lines):
                    return info
    return None


def stall_store(_, victim):
    """Stops the two other daemons, and with them the majority of the store."""
    others = [path for number, path in enumerate(SOCKETS) if victim.host != f"host-{number}"]
    daemons = [find_daemon(path) for path in others]
    try:
        for daemon in daemons:
            os.kill(daemon, signal.SIGSTOP)
        time.sleep(STALL_S)
    finally:
        for daemon in daemons:
            os.kill(daemon, signal.SIGCONT)


def kill_host_until_failover(client, victim):
    kill_host(victim)
    try:
        while any(one.id == victim.id and one.host == victim.host for one in list_trials(client)):
            time.sleep(0.2)
    finally:
        inject_fault(f"revive-host {victim.name}")


def cause_faults(client, faults, has_ended):
    """Gives each fault its own victim. Returns how many faults have come before the end."""
    spared = set()
    for number, fault in enumerate(faults):
        if not (victim := wait_for_victim(client, spared, has_ended)):
            return number
        if fault is stall_store:
            spared |= {info.id for info in list_trials(client)}
        fault(client, victim)
    return len(faults)


@pytest.mark.timeout(1800 if IS_LONG else 600)
@pytest.mark.parametrize("run_harness", [run_inspect, pytest.param(run_harbor, marks=long)])
def test_mean_under_faults_equals_that_of_an_undisturbed_run(client, tmp_path, run_harness):
    calm = run_harness(tmp_path / "calm")
    assert calm.rewards == {name: answer == 42 for name, answer in ANSWERS.items()}

    faults = [stall_store, kill_host_until_failover] * ROUNDS_OF_FAULTS
    has_ended = threading.Event()
    with ThreadPoolExecutor() as pool:
        caused = pool.submit(cause_faults, client, faults, has_ended)
        try:
            disturbed = run_harness(tmp_path / "disturbed")
        finally:
            has_ended.set()
    print(f"undisturbed: {calm}\ndisturbed: {disturbed}")
    assert caused.result() == len(faults)
    assert disturbed.rewards == calm.rewards
    assert disturbed.mean == calm.mean == 0.5
    assert len(disturbed.masked_and_retried) >= MIN_MASKED
    assert list_trials(client) == []
