"""Following a command by its key, in its sandbox and in forks."""

import json
import subprocess

import pytest
from cluster import IMAGE

from tidepool import ConflictError, InvalidError, NotFoundError

AGENT = "echo step | tee -a steps; until [ -s last ]; do sleep .05; done; exit $(cat last)"


def list_kinds(*sources):
    """A busy machine causes freezes by itself."""
    return [one.kind for own in sources for one in own.incidents if one.kind != "host_freeze"]


def end_agent(sandbox, code):
    sandbox.files.write("last", str(code))
    return sandbox.follow("agent")


def test_running_command_is_followed_in_its_sandbox_and_in_each_fork(client, sandbox):
    sandbox.start(AGENT, key="agent")
    with sandbox.fork() as fork, fork.fork() as grandchild:
        grandchild.restore(force=True)
        for code, each in enumerate([sandbox, fork, grandchild]):
            for result in (end_agent(each, code), end_agent(client.get(each.name), code)):
                assert (result.code, result.text, result.replayed) == (code, "step\n", False)
                assert list_kinds(result, each) == []
            assert each.files.read("steps") == b"step\n"


def test_repeated_command_masks_nothing_while_it_runs_in_the_fork(client, sandbox):
    sandbox.start(AGENT, key="agent")
    with sandbox.fork() as fork:
        fork.files.write("task", "without a key")
        command = fork.start(AGENT, key="agent")
        fork.files.write("last", "3")
        assert command.wait().code == 3 and list_kinds(fork) == []

        fork.start("sleep 999", key="own")
        again = client.get(fork.name)
        again.files.write("task", "without a key")
        again.start("sleep 999", key="own")
        assert list_kinds(again) == ["replay"], "the fork's own command is still a replay"


def test_command_that_ended_before_the_fork_has_its_result_and_is_not_repeated(sandbox):
    sandbox.start(AGENT, key="agent")
    end_agent(sandbox, 7)
    with sandbox.fork() as fork, fork.fork(files_only=True) as grandchild:
        fork.exec("touch later")
        fork.restore(force=True)
        for each in (fork, grandchild):
            result = each.follow("agent")
            assert (result.code, result.text, result.replayed) == (7, "step\n", False)
            assert list_kinds(result) == []
            for call in (each.exec, each.start):
                with pytest.raises(ConflictError, match="has ended before"):
                    call(AGENT, key="agent")
            assert each.files.read("steps") == b"step\n"
        fork.rollback(fork.follow("agent").checkpoint)
        fork.stop()
        argv = ["tidepool", "--json", "command", "follow", fork.name, "agent"]
        done = subprocess.run(argv, capture_output=True)
        assert (done.returncode, json.loads(done.stdout)["replayed"]) == (7, False)


def test_fork_repeats_no_command_of_a_parent_that_is_gone(client):
    with client.create(IMAGE, cwd="/code") as parent:
        parent.start("echo step >>steps", key="agent").wait()
        fork = parent.fork()
    with fork:
        with pytest.raises(ConflictError):
            fork.exec("echo step >>steps", key="agent")
        with pytest.raises(NotFoundError, match="while its parent keeps"):
            fork.follow("agent")


def test_other_keys_of_a_fork_stay_its_own(sandbox):
    before = sandbox.checkpoint()
    steps = [("echo a >>log", {}), ("cat >>log", {"input": "b\n"})]
    for number, (script, options) in enumerate(steps):
        sandbox.exec(script, key=f"step-{number}", **options)
    sandbox.start("echo c >>log", key="agent").wait()
    with sandbox.fork() as fork:
        for number, (script, options) in enumerate(steps):
            assert not fork.exec(script, key=f"step-{number}", **options).replayed
        assert fork.exec("cat log", key="agent").text.split() == list("abcab")
        assert fork.follow("agent").text.split() == list("abcab")

    sandbox.rollback(before)
    sandbox.exec("touch after")
    assert sandbox.follow("agent").masked, "the rollback has undone it"
    for checkpoint in (before, None):
        with sandbox.fork(checkpoint=checkpoint) as fork:
            with pytest.raises(NotFoundError):
                fork.follow("agent")
            assert fork.exec("echo c >>log", key="agent").code == 0


def test_unknown_key_starts_nothing(sandbox):
    with pytest.raises(NotFoundError, match="no command with key absent"):
        sandbox.follow("absent")
    with pytest.raises(InvalidError):
        sandbox.follow("")
    assert sandbox.exec("echo new", key="absent").text == "new\n"
    with sandbox.fork() as fork:
        assert fork.follow("absent").text == "new\n"
