import multiprocessing
import os
import shutil
from pathlib import Path

import pytest
import rollouts
from cluster import HOSTS, IMAGE, SOCKETS, kill_sandbox

import tidepool
from tidepool import Client, ConflictError, DeadSandboxError, NotFoundError, UnavailableError


@pytest.mark.parametrize("name", ["Client", "Sandbox", "Command", "Files"])
def test_blocking_class_has_every_async_method(name):
    def list_methods(name):
        return [method for method in dir(getattr(tidepool, name)) if not method.startswith("_")]

    assert list_methods(name) == list_methods(f"Async{name}")


def test_sandbox_is_found_until_removed(client):
    with client.create(IMAGE, name="named", env={"A": "b"}, user="nobody") as sandbox:
        assert client.get("named").exec("echo $A $(whoami)").text == "b nobody\n"
        assert sandbox.id in [info.id for info in client.list_sandboxes()]
        with pytest.raises(ConflictError):
            client.create(IMAGE, name="named")
    with pytest.raises(NotFoundError):
        client.get("named")
    sandbox.remove()


def test_every_address_reaches_the_sandbox(sandbox):
    for address in HOSTS + SOCKETS:
        with Client(["/nobody/listens", address]) as client:
            found = client.get(sandbox.name)
            found.files.write("via", address)
            assert found.exec("cat via -", input="!").text == f"{address}!"


def test_host_of_another_authority_is_refused(tmp_path):
    identity = Path(shutil.copytree(os.environ["TIDEPOOL_IDENTITY"], tmp_path / "identity"))
    shutil.copy(identity / "client.pem", identity / "ca.pem")
    with Client(identity=identity, retry_for=0) as client:
        with pytest.raises(UnavailableError, match="CERTIFICATE_VERIFY_FAILED"):
            client.list_sandboxes()


def test_forked_process_can_use_a_new_client(sandbox):
    def write_file():
        Client().get(sandbox.id).files.write("child", "here")

    child = multiprocessing.get_context("fork").Process(target=write_file)
    child.start()
    child.join()
    assert sandbox.files.read("child") == b"here"


def test_imported_image_is_listed(client, tmp_path):
    (tmp_path / "file").write_text("12345")
    assert client.import_image("five-bytes", tmp_path).bytes == 5
    assert "five-bytes" in [image.name for image in client.list_images()]


def test_uploaded_image_is_tagged_moved_and_removed(client, tmp_path):
    def upload(text, **options):
        (tmp_path / "root").mkdir(exist_ok=True)
        (tmp_path / "root/file").write_text(text)
        archive = shutil.make_archive(str(tmp_path / "image"), "xztar", tmp_path / "root")
        return client.upload_image("team/app:1.0", archive, **options)

    assert upload("1").bytes == 1
    assert client.tag_image("team/app:1.0", "first").name == "first"
    assert upload("22", replace=True).bytes == 2
    assert client.pull_image("first", if_missing=True).bytes == 1
    client.remove_image("team/app:1.0")
    with pytest.raises(NotFoundError):
        client.get_image("team/app:1.0")


def test_fork_and_rollback_start_at_their_checkpoint(sandbox):
    first = sandbox.exec("printf 1 >n").checkpoint
    sandbox.exec("printf 2 >n")
    assert sandbox.keep_ready(first, forks=1) == tidepool.ReadyInfo(first, 1, False, None)
    with sandbox.fork(verify=True) as new, sandbox.fork_many(1, checkpoint=first)[0] as old:
        assert new.contents_verified and not sandbox.contents_verified
        assert (new.files.read("n"), old.files.read("n")) == (b"2", b"1")
    assert sandbox.keep_ready(first).forks == 0
    sandbox.rollback(first, verify=True)
    assert sandbox.contents_verified and sandbox.files.read("n") == b"1"
    with pytest.raises(tidepool.ConflictError):
        sandbox.restore(verify=True)


def test_journaled_result_names_the_state_after_its_command(client):
    with client.create(IMAGE, durability="journaled") as sandbox:
        first = sandbox.exec("printf 1 >n")
        assert first.checkpoint.startswith("@") and first.diverged is None
        with sandbox.fork(checkpoint=first.checkpoint) as fork:
            assert fork.files.read("n") == b"1"
        sandbox.exec("printf 2 >n")
        sandbox.rollback(first.checkpoint)
        assert sandbox.files.read("n") == b"1"


def test_next_result_tells_of_a_command_that_ran_again_differently(client):
    with client.create(IMAGE, durability="journaled") as sandbox:
        # The hook holds the checkpoint back for five seconds, unless a restore came before.
        hooks = {"before-checkpoint": "test -e /x -a ! -e /back && sleep 9", "on-restore": ">/back"}
        for name, script in hooks.items():
            path = f"/etc/tidepool/{name}"
            write = f"echo '#!/bin/sh\n{script}' >{path}; chmod +x {path}"
            sandbox.exec(f"mkdir -p /etc/tidepool; {write}")
        sandbox.exec("touch /x; cat /proc/sys/kernel/random/uuid")
        kill_sandbox(sandbox)
        with pytest.raises(DeadSandboxError):
            sandbox.exec("true")
        sandbox.restore()
        assert "its stdout differs" in sandbox.exec("test -e /x", check=True).diverged
        assert sandbox.exec("true").diverged is None


@pytest.mark.parametrize("end", [tidepool.Sandbox.stop, kill_sandbox])
def test_ended_sandbox_is_dead_until_restored(sandbox, end):
    command = sandbox.start("read a; read b; echo $a $b", stdin=True)
    command.send("before\n")
    end(sandbox)
    for call in (lambda: sandbox.exec("true"), sandbox.files.list, sandbox.checkpoint):
        with pytest.raises(DeadSandboxError) as raised:
            call()
        assert raised.value.reason == "dead"
    sandbox.restore()
    sandbox.restore()
    command.send("after\n")
    assert command.wait().text == "before after\n"


async def test_rollouts_example_takes_one_path_in_each_fork():
    assert await rollouts.main(IMAGE, 4) == [-3, -2, -1, 0]
