"""Handles in other processes and event loops, as pools of workers use them."""

import asyncio
import inspect
import multiprocessing
import pickle
import tomllib
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
from cluster import HOSTS, IMAGE, SOCKETS

import tidepool
from tidepool import AsyncClient, Client

inherited = []


def grade_inherited(number):
    return [inherited[number].files.read("/reward") for _ in range(5)]


def grade(client, sandbox, command):
    with client:
        assert client.get(sandbox.id).name == sandbox.name
    command.send("sent", close=True)
    return sandbox.exec("cat reward").text, command.wait().text, sandbox.fork()


@pytest.fixture(scope="module")
def graded(client):
    with client.create(IMAGE) as first, client.create(IMAGE) as second:
        for number, sandbox in enumerate([first, second]):
            sandbox.files.write("/reward", str(number))
        yield first, second


@pytest.mark.parametrize("addresses", [SOCKETS, HOSTS], ids=["socket", "tls"])
def test_forked_workers_and_their_parent_get_their_own_answers(graded, addresses):
    with Client(addresses) as client:
        inherited[:] = [client.get(sandbox.id) for sandbox in graded]
        with multiprocessing.get_context("fork").Pool(2) as pool:
            rewards = pool.map_async(grade_inherited, [0, 1] * 2, chunksize=1)
            assert grade_inherited(1) == [b"1"] * 5
            assert rewards.get() == [[b"0"] * 5, [b"1"] * 5] * 2
        assert grade_inherited(0) == [b"0"] * 5


def test_child_that_leaves_its_parents_block_removes_nothing(sandbox):
    child = multiprocessing.get_context("fork").Process(target=sandbox.__exit__)
    child.start()
    child.join()
    assert (child.exitcode, sandbox.describe().state) == (0, "running")


def test_handles_travel_to_a_new_process_and_back(client, sandbox):
    sandbox.files.write("reward", "1")
    command = sandbox.start("cat", stdin=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        reward, echoed, fork = pool.submit(grade, client, sandbox, command).result()
    with fork:
        assert (reward, echoed, fork.files.read("reward")) == ("1", "sent", b"1")


def test_async_handles_work_in_one_event_loop_after_another(graded):
    async def read_reward(client, sandbox):
        async with client:
            return await sandbox.files.read("/reward")

    client = AsyncClient()
    sandbox = asyncio.run(client.get(graded[1].id))
    copies = [pickle.loads(pickle.dumps(sandbox)) for _ in range(2)]
    assert copies[0]._api.base is copies[1]._api.base
    for handle in [sandbox, *copies]:
        assert asyncio.run(read_reward(client, handle)) == b"1"


def test_blocking_client_describes_itself(graded):
    assert graded[0].name in repr(graded[0])
    assert inspect.signature(Client.create).return_annotation == "Sandbox"
    assert {"timeout", "cwd", "env", "key"} <= set(inspect.signature(graded[0].exec).parameters)
    workspace = tomllib.loads((Path(__file__).parents[3] / "Cargo.toml").read_text())["workspace"]
    assert tidepool.__version__ == workspace["package"]["version"]
