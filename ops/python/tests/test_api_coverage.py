"""The client has each option of creations, commands, forks and restores."""

import inspect

import pytest
from schemas import list_fields

from tidepool import Client, Sandbox

RENAMED = {
    "argv": "command",
    "checkpoint_every_ms": "checkpoint_every",
    "cpu_millis": "cpus",
    "group": "image",
    "sleep_after_s": "sleep_after",
    "timeout_ms": "timeout",
    "ttl_s": "ttl",
    "wait_s": "wait",
}
OF_GATEWAYS = "the E2B gateway keeps its state there; programs have labels"
# For each schema: its place in the client, and the fields that are left out, with the reasons.
PLACES = {
    "CreateSandbox": (
        Client.create,
        {
            "annotation": OF_GATEWAYS,
            "main_key": "the handle of `start` tells the end of a command",
            "remove_after_main": "a `with` block or `ttl` removes a sandbox",
        },
    ),
    "ExecRequest": (
        Sandbox.start,
        {
            "background": "`start` sets it",
            "follow": "`follow` sets it",
            "tty": "the client has no terminals",
        },
    ),
    "ForkRequest": (Sandbox.fork, {"annotation": OF_GATEWAYS}),
    "ForkMany": (Sandbox.fork_many, {"annotation": OF_GATEWAYS}),
    "RestoreRequest": (Sandbox.restore, {}),
    "RestoreRequest of a rollback": (
        Sandbox.rollback,
        {"force": "a rollback always replaces the instance", "salvage": "`restore` has it"},
    ),
}


@pytest.mark.parametrize("place", PLACES)
def test_only_the_listed_fields_are_left_out(place):
    twin, left_out = PLACES[place]
    offered = inspect.signature(twin).parameters
    missing = {name for name in list_fields(place) if RENAMED.get(name, name) not in offered}
    assert missing == left_out.keys()
