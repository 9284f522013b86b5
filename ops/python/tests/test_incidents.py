"""Incidents and the mask, as a trainer reads them."""

import pickle

import pytest
from cluster import HOSTS, IMAGE
from masking import mask_sandbox

from tidepool import Client, ConflictError, MaskedError

TRACE = """python3 -c 'import ctypes, os, time
child = os.fork()
if child: ctypes.CDLL(None).ptrace(16, child, 0, 0); open("/attached", "w").close()
time.sleep(999)' >/dev/null 2>&1 & until [ -e /attached ]; do sleep .05; done"""


def list_masked(holder):
    return [incident.kind for incident in holder.incidents if incident.masked]


def test_handle_keeps_the_mask_until_a_rollback(sandbox):
    start = sandbox.checkpoint()
    sandbox.exec("touch /answer", key="solve")
    assert not sandbox.masked
    sandbox.rollback(start)
    with pytest.raises(ConflictError) as raised:
        sandbox.exec("touch /answer", key="solve", refuse_undone=True)
    assert raised.value.reason == "rolled_back"

    replay = sandbox.exec("touch /answer", key="solve")
    assert (replay.masked, list_masked(replay)) == (True, ["replay"])
    assert not sandbox.exec("true").masked
    assert list_masked(pickle.loads(pickle.dumps(sandbox))) == ["replay"]
    sandbox.rollback(start)
    assert not sandbox.masked


def test_repeated_rollback_keeps_the_mask_of_a_command_that_ran_again(sandbox):
    start = sandbox.checkpoint()
    command = sandbox.start("until [ -e /go ]; do sleep 0.05; done")
    sandbox.rollback(start, key="reset")
    sandbox.files.write("/go", "")
    assert list_masked(command.wait()) == ["second_run"]
    sandbox.rollback(start, key="reset")
    assert [incident.kind for incident in sandbox.last_restore.incidents] == ["replay"]
    assert sandbox.masked


def test_users_stop_is_no_freeze(sandbox):
    command = sandbox.start("cat; exit 1", stdin=True)
    sandbox.stop()
    sandbox.restore()
    command.send("", close=True)
    failed = command.wait()
    assert failed.code == 1
    # A busy host may still need a second for one of the checkpoints.
    assert all(incident.duration_ms >= 1000 for incident in failed.incidents)


def test_fork_without_processes_is_masked_and_found_by_its_label(client):
    with client.create(IMAGE, labels={"episode": "traced"}) as parent:
        step = parent.exec(TRACE)
        with parent.fork(checkpoint=step.checkpoint) as fork:
            assert fork.masked and fork.last_restore.masked and not parent.masked
            assert list_masked(fork.exec("true")) == ["processes_lost"]
    page = client.list_events(kind="incident.processes_lost", label="episode=traced")
    assert [(event.sandbox, event.details["masked"]) for event in page.events] == [
        (fork.name, "true")
    ]


def test_new_handles_and_forks_know_the_mask_and_a_client_can_raise_it(client, sandbox):
    step = sandbox.exec(TRACE)
    with sandbox.fork(checkpoint=step.checkpoint) as lossy, Client(raise_on_mask=True) as strict:
        lossy.exec("echo 0 >reward")
        assert [incident.kind for incident in lossy.exec("true").mask] == ["processes_lost"]
        with lossy.fork() as grader:
            assert grader.masked and client.get(lossy.name).masked
        again = strict.get(lossy.name)
        for call in (lambda: again.exec("true"), lambda: again.files.read("reward")):
            with pytest.raises(MaskedError, match="without its processes"):
                call()
        assert strict.get(sandbox.name).exec("true").code == 0


def test_missing_file_of_a_masked_sandbox_raises_the_mask(sandbox):
    with Client(raise_on_mask=True) as strict:
        handle = strict.get(sandbox.id)
        with pytest.raises(FileNotFoundError):
            handle.files.read("/absent")
        mask_sandbox(sandbox)
        with pytest.raises(MaskedError):
            handle.files.read("/absent")


def test_client_learns_the_other_hosts_and_uses_them_last():
    with Client(HOSTS[0]) as client:
        client.list_sandboxes()
        api = client._inner._api
        assert [host.address for host in api.endpoints][0] == HOSTS[0]
        api.skip_endpoint(api.endpoints[0], is_down=False)
        assert api.endpoints[0].address == HOSTS[0]
        api.skip_endpoint(api.endpoints[0])
        assert api.endpoints[0].address in HOSTS[1:]
        client.list_sandboxes()
        assert len(pickle.loads(pickle.dumps(client))._inner._api.endpoints) == len(api.endpoints)
