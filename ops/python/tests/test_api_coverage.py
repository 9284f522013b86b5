"""The client has each option and field of creations, commands, forks and restores."""

import dataclasses
import inspect
import json
from pathlib import Path

import pytest

import tidepool
from tidepool import Client, Sandbox

DOCUMENT = Path(__file__).parents[3] / "docs/reference/openapi.json"
SCHEMAS = json.loads(DOCUMENT.read_text())["components"]["schemas"]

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
        {"accept_older": 'if_unrestorable="older" says the same', "annotation": OF_GATEWAYS},
    ),
    "ExecRequest": (
        Sandbox.start,
        {"background": "`start` sets it", "tty": "the client has no terminals"},
    ),
    "ForkRequest": (Sandbox.fork, {"annotation": OF_GATEWAYS}),
    "ForkMany": (Sandbox.fork_many, {"annotation": OF_GATEWAYS}),
    "RestoreRequest": (Sandbox.restore, {}),
    "RestoreRequest of a rollback": (
        Sandbox.rollback,
        {"force": "a rollback always replaces the instance", "salvage": "`restore` has it"},
    ),
    "SandboxInfo": (tidepool.SandboxInfo, {}),
    "RestoreInfo": (tidepool.RestoreInfo, {"verified": "it is always true"}),
    "Incident": (tidepool.Incident, {}),
    "TurnInfo": (
        tidepool.TurnInfo,
        dict.fromkeys(
            ["checkpoint", "diverged", "egress", "incidents", "masked", "status"],
            "the result itself has it",
        ),
    ),
    "ExecEvent started": (
        tidepool.Started,
        dict.fromkeys(["key", "turn"], "the result's turn has the final value"),
    ),
    "ExecEvent exit": (tidepool.Exit, {"status": "it is `code` and `timed_out`"}),
}


def list_api_fields(place):
    name, _, variant = place.partition(" ")
    if variants := SCHEMAS[name].get("oneOf"):
        fields = [one["properties"] for one in variants]
        return next(one.keys() - {"type"} for one in fields if one["type"]["enum"] == [variant])
    return SCHEMAS[name]["properties"].keys()


@pytest.mark.parametrize("place", PLACES)
def test_only_the_listed_fields_are_left_out(place):
    twin, left_out = PLACES[place]
    offered = inspect.signature(twin).parameters
    renamed = {} if dataclasses.is_dataclass(twin) else RENAMED
    missing = {name for name in list_api_fields(place) if renamed.get(name, name) not in offered}
    assert missing == left_out.keys()
