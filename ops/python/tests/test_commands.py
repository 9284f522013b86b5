import asyncio
import os
from base64 import b64encode

import pytest
from cluster import IMAGE

from tidepool import CommandError, ConflictError, Output, Started
from tidepool.output import ExecProgress, collect_result


def test_result_has_output_and_status(sandbox):
    script = "echo $A $PWD; whoami >&2; exit 3"
    result = sandbox.exec(script, env={"A": "b"}, cwd="/tmp", user="nobody")
    assert (result.code, result.stdout, result.stderr) == (3, b"b /tmp\n", b"nobody\n")
    assert sandbox.exec(["absent"], input="unread").code == 127
    assert sandbox.exec("sleep infinity", timeout=0.1).timed_out
    assert not sandbox.exec("exit 124").timed_out
    with pytest.raises(CommandError, match="status 1: why"):
        sandbox.exec("echo why >&2; false", check=True)
    with pytest.raises(TypeError, match="timeuot"):
        sandbox.exec("true", timeuot=1)


def test_bounded_output_keeps_the_end(sandbox):
    result = sandbox.exec("seq 500000", max_output=7)
    assert (result.text, result.truncated) == ("500000\n", True)


def test_output_streams_before_the_end(sandbox):
    events = sandbox.stream("echo one; until [ -e go ]; do sleep 0.05; done")
    assert isinstance(next(events), Started)
    assert next(events) == Output("stdout", b"one\n")
    sandbox.files.write("go", "")
    assert [event.code for event in events] == [0]


def test_large_input_arrives_or_is_dropped_with_its_reader(sandbox):
    data = os.urandom(5_000_000)
    assert sandbox.exec("cat", input=data).stdout == data
    assert sandbox.exec("head -c 3", input=data).stdout == data[:3]


def test_command_with_a_known_key_does_not_run_again(sandbox):
    for _ in range(2):
        assert sandbox.exec("cat >>log; cat log", input="once", key="a/b").text == "once"
    assert sandbox.files.read("log") == b"once"
    with pytest.raises(ConflictError):
        sandbox.exec("true", key="a/b")


def test_background_command_is_found_fed_and_killed(sandbox):
    sandbox.start(["cat"], stdin=True).send("a")
    [found] = sandbox.list_commands()
    found.send("b", close=True)
    assert found.wait().text == "ab"
    sleeper = sandbox.start(["sleep", "infinity"])
    sleeper.kill()
    assert sleeper.wait().code == 137
    sleeper.kill()


def test_late_wait_gets_all_output(sandbox):
    command = sandbox.start("head -c 3000000 /dev/zero; touch printed; sleep 1")
    sandbox.exec("until [ -e printed ]; do sleep 0.05; done")
    assert len(command.wait().stdout) == 3_000_000


def test_command_ended_by_a_rollback_does_not_run_again(sandbox):
    checkpoint = sandbox.checkpoint()
    events = sandbox.stream("sleep infinity")
    next(events)
    sandbox.rollback(checkpoint)
    with pytest.raises(ConflictError):
        next(events)


async def test_async_commands_run_side_by_side(async_client):
    script = "touch $0; until [ $(ls | wc -l) = 4 ]; do sleep 0.05; done; printf $0"
    async with await async_client.create(IMAGE, cwd="/code") as sandbox:
        results = await asyncio.gather(*(sandbox.exec(["sh", "-c", script, n]) for n in "abcd"))
    assert [result.text for result in results] == list("abcd")


async def join_answers(*answers):
    """Each answer is `resumed`, an offset, and the output from there."""
    lines, progress = [], ExecProgress()
    for resumed, offset, data in answers:
        lines.append({"type": "started", "resumed": resumed})
        for at in range(0, len(data), 30_001):
            piece = b64encode(data[at : at + 30_001])
            lines.append({"type": "stdout", "offset": offset + at, "data": piece})
    lines.append({"type": "exit", "status": {"code": 0}, "turn": {"checkpoint": ""}})

    async def read_events():
        for line in lines:
            for event in progress.take_new(line):
                yield event

    result = await collect_result(read_events(), None)
    return result.stdout, result.truncated, result.output_changed


@pytest.mark.parametrize("resumed", [True, False])
@pytest.mark.parametrize("new", [b"abc", b"abcd", b"aXc", b"aXcd", b"ab", b""])
async def test_result_has_the_new_output_and_tells_if_that_changed(resumed, new):
    expected = (new, False, not new.startswith(b"abc"))
    assert await join_answers((False, 0, b"abc"), (resumed, 0, new)) == expected
    for first in True, False:
        answers = (False, 0, b"abc"), (first, 0, b"a"), (resumed, 0, new)
        assert await join_answers(*answers) == expected


async def test_missing_output_is_flagged():
    assert await join_answers((False, 0, b"abc"), (True, 9, b"XY")) == (b"abcXY", True, False)


@pytest.mark.parametrize("at", [None, 12_288, 200_000, 499_999])
async def test_one_different_byte_is_found_anywhere_in_long_output(at):
    new = bytearray(os.urandom(600_000))
    old = bytes(new[:500_000])
    if at:
        new[at] ^= 1
    # The sandbox has kept only the end of the output.
    joined = await join_answers((False, 0, old), (True, 10_000, new[10_000:]))
    assert joined == ((new[10_000:], True, True) if at else (new, False, False))
