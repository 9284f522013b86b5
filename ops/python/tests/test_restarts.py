"""A trainer that is killed, and starts again."""

import ast
import os
import pickle
import random
import subprocess
import sys
import uuid

import pytest
import resumed_rollouts
from cluster import IMAGE

from tidepool import Client, ConflictError

# Runs a program, and kills it before one of the responses that it gets.
KILLER = """import itertools, os, runpy, sys
from tidepool.endpoints import Endpoint
send, left = Endpoint.send, itertools.count(int(sys.argv[1]), -1)
async def send_or_die(self, request):
    response = await send(self, request)
    next(left) or os.kill(os.getpid(), 9)
    return response
Endpoint.send, sys.argv = send_or_die, sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")"""


def test_example_resumes_after_kills_at_drawn_moments(client, tmp_path):
    (run := tmp_path / uuid.uuid4().hex).mkdir()
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    moments = [random.randrange(3)]
    while True:
        argv = [sys.executable, "-c", KILLER, str(moments[-1]), resumed_rollouts.__file__]
        done = subprocess.run([*argv, IMAGE, "2", run], env=env, capture_output=True, text=True)
        if done.returncode != -9:
            break
        moments.append(moments[-1] + random.randrange(4))
    assert done.returncode == 0 and len(moments) > 3, (moments, done.stderr)
    assert ast.literal_eval(done.stdout.removeprefix("rewards: ")) == [1, 1], moments
    assert client.list_sandboxes(labels={"run": run.name}) == []


def test_keyed_changes_happen_once(client, sandbox, tmp_path):
    (tmp_path / "data").write_text("old")

    def prepare(handle):
        handle.files.write("task", "old", key="write")
        handle.files.upload_dir(tmp_path, "dir", key="upload")
        handle.files.remove("answer", key="remove")
        handle.resize(cpus=1, key="resize")
        return handle.checkpoint(key="start")

    start = prepare(sandbox)
    sandbox.exec("echo -n new | tee task answer; rm -r dir", key="solve")
    sandbox.resize(cpus=2, key="more")
    again = client.get(sandbox.name)
    assert prepare(again) == start
    assert again.exec("cat task answer; ls").text == "newnewanswer\ntask\n"
    assert again.describe().limits["cpu_millis"] == 2000 and not again.masked
    with pytest.raises(ConflictError, match="another request"):
        again.resize(cpus=3, key="resize")


def test_keyed_removals_spare_what_came_later(client):
    name = f"keyed-{uuid.uuid4().hex}"
    client.create_volume(name, key=f"{name}-create").remove(key=f"{name}-remove")
    assert client.remove_sandboxes(labels={"run": name}, key=name) == []
    volume = client.create_volume(name)
    with client.create(IMAGE, labels={"run": name}) as later:
        volume.remove(key=f"{name}-remove")
        assert client.remove_sandboxes(labels={"run": name}, key=name) == []
        volume.remove_path("/out", key=f"{name}-clean")
        volume.write("/out", "kept")
        volume.remove_path("/out", key=f"{name}-clean")
        assert volume.read("/out") == b"kept"
        assert (later.describe().state, volume.describe().name) == ("running", name)
    volume.remove()


def test_replay_after_a_change_without_a_key_masks_the_sandbox(client, sandbox):
    sandbox.files.write("task", "broken")
    sandbox.exec("echo mended >task", key="solve")
    assert not sandbox.exec("echo mended >task", key="solve").masked

    again = client.get(sandbox.name)
    again.files.write("task", "broken")
    assert again.exec("echo mended >task", key="solve").masked
    assert [incident.kind for incident in client.get(sandbox.name).describe().mask] == ["replay"]


def test_fork_that_is_replayed_after_a_change_without_a_key_is_masked(client, sandbox):
    with sandbox.fork(key="grader") as first:
        again = client.get(sandbox.name)
        again.files.write("task", "new")
        assert again.fork(key="grader").masked and client.get(first.name).masked


def test_take_over_shuts_out_only_earlier_handles(client, sandbox):
    new = client.get(sandbox.name)
    new.take_over()
    new.sleep()
    for call in (
        lambda: sandbox.exec("touch late"),
        lambda: sandbox.files.write("late", ""),
        sandbox.checkpoint,
        sandbox.remove,
    ):
        with pytest.raises(ConflictError) as raised:
            call()
        assert raised.value.reason == "taken_over"
    for handle in (new, pickle.loads(pickle.dumps(new)), client.get(sandbox.name)):
        assert handle.exec("ls").text == ""
    new.remove()


def test_client_that_was_shut_out_removes_nothing_by_label(client):
    labels = {"run": uuid.uuid4().hex}
    with Client() as old_client:
        old = old_client.create(IMAGE, labels=labels)
        new = client.get(old.name)
        new.take_over()
        fork = new.fork()
        with pytest.raises(ConflictError, match="removes no sandbox"):
            old_client.remove_sandboxes(labels=labels)
        with pytest.raises(ConflictError):
            old.exec("true")
        new.remove()
        with pytest.raises(ConflictError) as raised:
            old_client.remove_sandboxes(labels=labels)
        assert raised.value.reason == "taken_over"
        assert old_client.remove_sandboxes(labels={"run": "another"}) == []
    fork.take_over()
    with Client() as janitor:
        assert [info.id for info in janitor.remove_sandboxes(labels=labels)] == [fork.id]
