"""Each harness's own back end judges its adapter: a model sees the same results of awkward steps.

That back end is Docker, with the image of the cluster. deepagents has only its local shell. Each
test names the differences that stay, with the result on Tidepool; docs/evaluations.md has their
reasons.
"""

import asyncio
import hashlib
import io
import json
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import inspect_ai
import pytest
from agents import RunConfig, Runner, UserError
from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig, errors
from agents.sandbox.sandboxes.docker import DockerSandboxClient, DockerSandboxClientOptions
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from awkward_steps import STEPS, Read, Run, Talk, Write, select_steps
from cluster import IMAGE, long
from deepagents import create_deep_agent
from deepagents.backends import LocalShellBackend
from docker import DockerClient
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import ToolDef, bash
from inspect_ai.util import SandboxEnvironmentLimits, sandbox
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from minisweagent.agents.default import DefaultAgent
from minisweagent.environments.docker import DockerEnvironment
from minisweagent.models.test_models import DeterministicModel, make_output

import tidepool.adapters.inspect_ai  # noqa: F401 (It registers the sandbox.)
from tidepool.adapters.deepagents import TidepoolBackend
from tidepool.adapters.mini_swe_agent import TidepoolEnvironment
from tidepool.adapters.openai_agents import TidepoolOptions, TidepoolSandboxClient

pytestmark = pytest.mark.timeout(900)
WORKDIR = "/work"
UNSTARTABLE = ["NUL", "command without a directory", "overlong command"]


@pytest.fixture(scope="module")
def engine(docker):
    """Gives the image of the cluster to Docker, and Docker to the harnesses."""
    rootfs = subprocess.check_output([Path(__file__).parents[2] / "rootfs", IMAGE], text=True)
    docker.import_root(IMAGE, Path(rootfs.strip()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{docker.env['PATH']}:{os.environ['PATH']}")
        for name in ["DOCKER_HOST", "DOCKER_CONFIG"]:
            patch.setenv(name, docker.env[name])
        yield docker


def play_both(play, own, adapter):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(play, [own, adapter]))


def shorten(text):
    if len(text) < 500:
        return text
    return f"{text[:200]} [{len(text)} {hashlib.md5(text.encode()).hexdigest()}] {text[-200:]}"


def assert_same_but(expected, seen, staying):
    """`staying` has a pattern of Tidepool's result for each step that must differ."""
    seen = dict.fromkeys(expected, "the run has ended") | seen
    staying = {name: pattern for name, pattern in staying.items() if name in STEPS}
    faults = [
        f"{name}:\n  own:      {shorten(expected[name])!r}\n  Tidepool: {shorten(text)!r}"
        for name, text in seen.items()
        if (text != expected[name]) != (name in staying)
        or not re.search(staying.get(name, ""), text, re.DOTALL)
    ]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


async def talk(command: str, text: str) -> str:
    """Runs a command with input.

    Args:
      command: The command.
      text: Its input.
    """
    return (await sandbox().exec(["sh", "-c", command], input=text)).stdout


async def read(path: str, user: str) -> str:
    """Reads a file.

    Args:
      path: The file.
      user: The reader, or nothing.
    """
    return await sandbox().read_file(path, user=user or None)


async def write(path: str, text: str) -> str:
    """Writes a file.

    Args:
      path: The file.
      text: Its content.
    """
    try:
        await sandbox().write_file(path, text)
    except (RuntimeError, NotADirectoryError, FileExistsError):
        return "an error that would end the sample"
    return "written"


def call_inspect_tool(step):
    match step:
        case Run(command, limit):
            return f"bash_{limit}", {"command": command}
        case Talk(command, lines):
            return "talk", {"command": command, "text": "".join(lines)}
        case Read(path, user):
            return "read", {"path": path, "user": user or ""}
        case Write(path, text):
            return "write", {"path": path, "text": text}


def answer_in_inspect(messages, *_):
    if steps := list(STEPS.values())[sum(message.role == "tool" for message in messages) :]:
        output = ModelOutput.for_tool_call("mockllm", *call_inspect_tool(steps[0]))
    else:
        output = ModelOutput.from_content("mockllm", "done")
    output.usage = ModelUsage()  # Counting tokens needs a download.
    return output


def correct_start_of_huge_output(text):
    """Under Docker, inspect_ai drops whole reads of a pipe, so it may keep less than its limit."""
    kept = subprocess.check_output(STEPS["huge output"].command, shell=True, text=True)
    kept = kept[-SandboxEnvironmentLimits.MAX_EXEC_OUTPUT_SIZE :]
    return re.sub(r"(?s)(?<=<START_TOOL_OUTPUT>\n).{8192}", kept[:8192], text)


def test_inspect_ai_sees_the_same_as_under_docker(engine, tmp_path):
    service = {"image": IMAGE, "x-local": True, "command": "tail -f /dev/null"}
    service |= {"working_dir": WORKDIR, "network_mode": "none", "stop_grace_period": "1s"}
    (compose := tmp_path / "compose.yaml").write_text(
        json.dumps({"services": {"default": service}})
    )
    limits = {step.limit for step in select_steps(Run).values()}
    tools = [ToolDef(bash(timeout=limit), name=f"bash_{limit}") for limit in limits]
    tools += map(ToolDef, [talk, read, write])
    kinds = ["docker", "tidepool"]
    samples = [Sample("Begin.", id=kind, sandbox=(kind, str(compose))) for kind in kinds]
    [log] = inspect_ai.eval(
        inspect_ai.Task(samples, solver=[use_tools(tools), generate()]),
        model=get_model("mockllm/model", custom_outputs=answer_in_inspect),
        log_dir=str(tmp_path),
        fail_on_error=False,
    )
    assert log.status == "success", log.error

    def list_results(sample):
        messages = [message for message in sample.messages if message.role == "tool"]
        results = [f"{one.error.message if one.error else 'ok'}: {one.text}" for one in messages]
        if sample.error:
            assert len(results) >= len(STEPS) - 1, sample.error.traceback
            results[len(STEPS) - 1 :] = [f"the sample ends: {sample.error.message}"]
        return dict(zip(STEPS, results, strict=True))

    staying = dict.fromkeys(UNSTARTABLE[1:], "^ok: cannot enter the working directory")
    staying["write to a directory"] = "Is a directory"
    expected, seen = map(list_results, log.samples)
    if "huge output" in STEPS:
        expected["huge output"] = correct_start_of_huge_output(expected["huge output"])
    assert_same_but(expected, seen, staying)


def test_mini_swe_agent_sees_the_same_as_under_docker(engine):
    steps = select_steps(Run)

    def play(environment_class):
        environment = environment_class(image=IMAGE, cwd=WORKDIR)
        default, limits = environment.config.timeout, [step.limit for step in steps.values()]

        class Model(DeterministicModel):
            def query(self, *arguments, **options):
                environment.config.timeout = limits.pop(0) or default
                return super().query(*arguments, **options)

        outputs = [make_output("", [{"command": step.command}]) for step in steps.values()]
        options = {"system_template": "", "instance_template": "", "cost_limit": 0}
        agent = DefaultAgent(Model(outputs=outputs), environment, step_limit=len(steps), **options)
        try:
            agent.run()
        finally:
            environment.cleanup()
        results = [message["content"] for message in agent.messages[3::2]]
        # The text of an exception has Docker's command line.
        exception = r"(?s)<exception>.*?(timed out after \d+ seconds)?\.?</exception>"
        results = [re.sub(exception, r"<exception>\1</exception>", text) for text in results]
        return dict(zip(steps, results, strict=True))

    staying = {"command without a directory": "<exception>.*-1", "huge output": "2000000"}
    assert_same_but(*play_both(play, DockerEnvironment, TidepoolEnvironment), staying)


@long
def test_harbor_sees_the_same_as_under_docker(engine, tmp_path):
    (task := tmp_path / "task/environment").mkdir(parents=True)
    # Harbor makes the working directory only for a task that has files.
    (task / "given").touch()
    (task.parent / "instruction.md").write_text(WORKDIR)
    (task.parent / "task.toml").write_text(
        f'[environment]\ndocker_image = "{IMAGE}"\nworkdir = "{WORKDIR}"\n'
    )
    harbor = Path(os.environ["TIDEPOOL_TEST_HARBOR"], "bin/harbor")
    path = f"{os.environ['PYTHONPATH']}:{Path(__file__).parent}"

    def play(environment):
        jobs = tmp_path / environment.partition(".")[0]
        command = [harbor, "run", "--path", task.parent, "--jobs-dir", jobs, "--env", environment]
        command += ["--agent", "harbor_steps:StepsAgent", "--disable-verification"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, check=True)
        logs = list(jobs.rglob("seen.json"))
        assert logs, [path.read_text() for path in jobs.rglob("exception.txt")]
        return json.loads(logs[0].read_text())

    staying = dict.fromkeys(UNSTARTABLE, "^126: ") | {"huge output": "2000000"}
    adapter = "tidepool.adapters.harbor:TidepoolEnvironment"
    assert_same_but(*play_both(play, "docker", adapter), staying)


class ToolCaller(GenericFakeChatModel):
    def bind_tools(self, *_, **__):
        return self


def call_deepagents_tool(step, directory):
    match step:
        case Run(command, limit):
            return {"name": "execute", "args": {"command": command, "timeout": limit}}
        case Read(path):
            return {"name": "read_file", "args": {"file_path": f"{directory}/{path}"}}
        case Write(path, text):
            arguments = {"file_path": f"{directory}/{path}", "content": text}
            return {"name": "write_file", "args": arguments}


def test_deepagents_sees_the_same_as_in_its_local_shell(client, tmp_path):
    steps, directory = select_steps(Run, Read, Write), tmp_path / "work"
    directory.mkdir()

    def play(backend):
        calls = [call_deepagents_tool(step, directory) for step in steps.values()]
        answers = [
            AIMessage("", tool_calls=[call | {"id": str(n)}]) for n, call in enumerate(calls)
        ]
        model = ToolCaller(messages=iter([*answers, "done"]))
        agent = create_deep_agent(model, backend=backend)
        seen = {}
        for update in agent.stream({"messages": "Begin."}, stream_mode="updates"):
            for message in (update.get("tools") or {}).get("messages", []):
                seen[list(steps)[int(message.tool_call_id)]] = (
                    f"{message.status}: {message.content}"
                )
        return seen

    with client.create(IMAGE, cwd=str(directory)) as created:
        own = LocalShellBackend(directory, virtual_mode=False)
        expected, seen = play_both(play, own, TidepoolBackend(created))
    # Only the local shell adds these marks. The file tools of a sandbox parse its plain output.
    marks = r"<no output>|\[stderr\] |\n\nExit code: -?\d+"
    expected = {name: re.sub(marks, "", text) for name, text in expected.items()}
    expected, seen = [
        {name: re.sub(r"\n+", "\n", text) for name, text in results.items()}
        for results in [expected, seen]
    ]
    cannot_start = "Error executing command.*exit code 1]"
    staying = {
        "two streams": "out\nerror\nmore",
        "shell": "bash",
        "signal": "exit code 137",
        "server with open output": "exit code 0",
        "large output": "400000.*exit code 0",
        "huge output": "2000000.*exit code 0",
        "binary output": "b\0c.*exit code 0",
        "time limit": "before.*timed out after 6 seconds.*exit code 124",
        "write to a directory": "^error.*is_directory",
        "write below a file": "^error.*File exists",
        "read of an absent file": "^error.*file_not_found",
        "read of a directory": "^error.*not_a_file",
        "read of a binary file": "/wA=",
    }
    assert_same_but(expected, seen, staying | dict.fromkeys(UNSTARTABLE, cannot_start))


async def play_file_step(session, step):
    try:
        if isinstance(step, Write):
            await session.write(Path(step.path), io.BytesIO(step.text.encode()))
            return "written"
        return repr((await session.read(Path(step.path), user=step.user)).read())
    except errors.SandboxError as error:
        return type(error).__name__


async def make_openai_calls(session, seen):
    """Yields the calls of a model that polls each command to its end, and takes their results."""
    for name, step in STEPS.items():
        if isinstance(step, Read | Write):
            seen[name] = await play_file_step(session, step)
            continue
        limit, lines = getattr(step, "limit", None), list(getattr(step, "lines", ()))
        arguments = {"cmd": step.command, "tty": bool(lines)}
        if limit or lines:
            arguments["yield_time_ms"] = 1000 * (limit or 2)
        call, output = ("exec_command", arguments), ""
        while call:
            head, _, new = (yield call).partition("Output:\n")
            output += new
            call = None
            if (running := re.search(r"session ID (\d+)", head)) and not limit:
                keys = {"chars": lines.pop(0), "yield_time_ms": 2000} if lines else {}
                call = "write_stdin", {"session_id": int(running[1])} | keys
        seen[name] = f"{re.search('exited with code [0-9]+|running|$', head)[0]}: {output}"
    yield None


async def play_in_openai_sdk(provider, options):
    seen = {}
    session = await provider.create(manifest=Manifest(root=WORKDIR), options=options)
    calls = make_openai_calls(session, seen)

    async def answer(request):
        if not (call := await calls.asend(request.input[-1].get("output"))):
            return [assistant_message("done")]
        model.enqueue(ModelStep.respond(answer))
        return [function_call(*call, call_id=str(len(request.input)))]

    model = ScriptedModel([ModelStep.respond(answer)])
    config = RunConfig(sandbox=SandboxRunConfig(session=session))
    try:
        await session.start()
        await Runner.run(SandboxAgent("a", model=model), "Go.", run_config=config, max_turns=999)
    except UserError as error:
        seen[list(STEPS)[len(seen)]] = f"the run ends: {error}"
    finally:
        await calls.aclose()
        await provider.delete(session)
    return seen


async def test_openai_sdk_sees_the_same_as_under_docker(engine, async_client):
    own = DockerSandboxClient(DockerClient(engine.env["DOCKER_HOST"]))
    seen = await asyncio.gather(
        play_in_openai_sdk(own, DockerSandboxClientOptions(IMAGE, network_mode="none")),
        play_in_openai_sdk(TidepoolSandboxClient(async_client), TidepoolOptions(image=IMAGE)),
    )
    staying = dict.fromkeys(UNSTARTABLE, "code 126: The command could not start")
    staying |= dict.fromkeys(["write to a directory", "write below a file"], "ArchiveWriteError")
    assert_same_but(*seen, staying)
