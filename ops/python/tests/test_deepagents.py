"""LangChain's conformance suite: as it is, and with a kill and a restore before each test."""

import deep_agent
import pytest
from cluster import IMAGE, kill_sandbox, long
from deepagents import create_deep_agent
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_tests.integration_tests import SandboxIntegrationTests
from masking import REASON, mask_sandbox

from tidepool import MaskedError
from tidepool.adapters.deepagents import TidepoolBackend

# These tests contradict the protocol of deepagents, in methods that every backend inherits.
ABSOLUTE = "deepagents requires absolute paths from glob"
OUTDATED = {
    "test_glob": ABSOLUTE,
    "test_glob_basic_pattern": ABSOLUTE,
    "test_glob_hidden_files_explicitly": ABSOLUTE,
    "test_glob_with_character_class": ABSOLUTE,
    "test_glob_with_question_mark": ABSOLUTE,
    "test_glob_with_directories": "the glob of deepagents matches no directories",
    "test_write_existing_file_fails": "the write of deepagents replaces a file",
}


class TestPlain(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    @classmethod
    def sandbox(cls, client):
        # One test needs a user who obeys permission bits.
        with client.create(IMAGE, user="nobody") as sandbox:
            sandbox.exec("ln -sf python3 /usr/bin/python", user="root", check=True)
            yield TidepoolBackend(sandbox)

    @pytest.fixture(autouse=True)
    def expect_outdated(self, request):
        if reason := OUTDATED.get(request.node.name):
            request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError))


@long
class TestKilled(TestPlain):
    @pytest.fixture(autouse=True)
    def kill_and_restore(self, sandbox):
        kill_sandbox(sandbox.sandbox)
        sandbox.sandbox.restore()


class ScriptedModel(GenericFakeChatModel):
    def bind_tools(self, *_, **__):
        return self


def test_example_runs_its_tool_in_the_sandbox():
    call = {"id": "1", "name": "execute", "args": {"command": "echo $((6 * 7)) >/answer"}}
    model = ScriptedModel(messages=iter([AIMessage("", tool_calls=[call]), "done"]))
    assert deep_agent.main(IMAGE, model) == "42\n"


def test_command_that_cannot_start_is_a_result(sandbox):
    for command, why in [("echo \0", "NUL"), ("echo \ud800", "surrogate"), ("x" * 3_000_000, "")]:
        result = TidepoolBackend(sandbox).execute(command)
        assert result.exit_code == 1 and why in result.output


def test_failed_read_brings_the_mask(sandbox):
    backend = TidepoolBackend(sandbox)
    mask_sandbox(sandbox)
    assert backend.download_files(["/absent"])[0].error == "file_not_found"
    assert backend.masked


@pytest.mark.parametrize(
    ("tool", "arguments"),
    [("execute", {"command": "true"}), ("read_file", {"file_path": "/etc/passwd"})],
)
def test_masked_run_ends_with_an_error(sandbox, tool, arguments):
    call = {"id": "1", "name": tool, "args": arguments}
    model = ScriptedModel(messages=iter([AIMessage("", tool_calls=[call]), "done"]))
    agent = create_deep_agent(model, backend=TidepoolBackend(sandbox, raise_on_mask=True))
    mask_sandbox(sandbox)
    with pytest.raises(MaskedError, match=REASON):
        agent.invoke({"messages": "Begin."})
