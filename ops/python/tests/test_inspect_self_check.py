"""inspect_ai's conformance suite: as it is, and with a kill and a restore before each check."""

import pytest
from cluster import IMAGE, kill_sandbox, long
from inspect_ai.util._sandbox.self_check import *  # noqa: F403

from tidepool.adapters.inspect_ai import TidepoolEnvironment

# Root ignores permission bits, so these checks get a sandbox with another default user.
UNPRIVILEGED = {
    "test_read_file_not_allowed",
    "test_write_binary_file_without_permissions",
    "test_write_text_file_without_permissions",
}


@pytest.fixture(scope="module")
def root_sandbox(client):
    with client.create(IMAGE, cwd="/code") as sandbox:
        yield sandbox


@pytest.fixture(scope="module")
def nobody_sandbox(client):
    with client.create(IMAGE, cwd="/tmp", user="nobody") as sandbox:
        yield sandbox


@pytest.fixture(params=["plain", pytest.param("killed", marks=long)])
async def sandbox_env(request, async_client, root_sandbox, nobody_sandbox):
    sandbox = nobody_sandbox if request.node.originalname in UNPRIVILEGED else root_sandbox
    if request.param == "killed":
        kill_sandbox(sandbox)
        sandbox.restore()
    return TidepoolEnvironment(async_client, await async_client.get(sandbox.id))
