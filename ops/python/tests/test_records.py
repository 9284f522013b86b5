"""Each record of the client has the fields, the types and the values of its schema."""

import dataclasses
import types
import typing
from typing import Any, Literal

import pytest
from schemas import list_fields, resolve

import tidepool

RECORDS = {
    name: record
    for name in tidepool.__all__
    if dataclasses.is_dataclass(record := getattr(tidepool, name))
}
# The records whose schema has another name.
PLACES = {
    "Event": "LoggedEvent",
    "ExecResult": "ExecEvent exit",
    "Exit": "ExecEvent exit",
    "Log": "LogPage",
    "Output": "ExecEvent stdout",
    "Project": "ComposeProject",
    "Started": "ExecEvent started",
}
FROM_TURN = "checkpoint diverged egress incidents mask masked"
# The fields of a schema that its record lacks.
LEFT_OUT = {
    "Event": "team",
    "ExecResult": "status",
    "Exit": "status",
    "FileInfo": "metadata target",
    "Health": "checked_ms host",
    "ImageInfo": "created_ms domain fetched_bytes labels layers on_build sent_bytes shell tree",
    "Log": "has_main_ended is_stopped next sandbox",
    "LogEntry": "is_stderr",
    "Output": "offset",
    "Patch": "from to",
    # It is always true.
    "RestoreInfo": "verified",
    "SecretInfo": "created_ms metadata updated_ms",
    "ServiceStatus": "exit",
    # The result's turn has their final values.
    "Started": "key turn",
    "TransactionInfo": "first_write key turn",
    # The result itself has them.
    "TurnInfo": f"{FROM_TURN} status",
    "WriteInfo": "after_turn commands",
}
# The fields of a record that the client computes.
ADDED = {
    "ExecResult": f"{FROM_TURN} code replayed stderr stdout timed_out",
    "Exit": f"{FROM_TURN} code replayed timed_out",
    "LogEntry": "stream",
    "Output": "stream",
    "Project": "provided",
    "ServiceStatus": "code",
}
# The fields to which the client gives another type.
CONVERTED = {
    "Event": "steps",
    "LogEntry": "data",
    "Output": "data",
    "Patch": "left_out",
    "VolumeInfo": "writer",
}
PLAIN_TYPES = {bool: "boolean", int: "integer", str: "string"}


def list_choices(schema):
    """Splits a schema into alternatives that have one type each."""
    schema = resolve(schema)
    if "oneOf" in schema:
        return [choice for part in schema["oneOf"] for choice in list_choices(part)]
    kinds = schema.get("type", "object")
    return [schema | {"type": kind} for kind in (kinds if isinstance(kinds, list) else [kinds])]


def fits(hint, schema):
    """Returns whether a type describes the values of a schema, apart from null."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    choices = [choice for choice in list_choices(schema) if choice["type"] != "null"]
    kinds = {choice["type"] for choice in choices}
    if origin in (types.UnionType, typing.Union):
        return all(fits(one, schema) for one in arguments if one is not types.NoneType)
    if origin is Literal:
        return set(arguments) == {value for choice in choices for value in choice.get("enum", [])}
    if origin in (list, tuple):
        return kinds == {"array"} and fits(arguments[0], choices[0]["items"])
    if origin is dict:
        values = choices[0].get("additionalProperties", {})
        return kinds == {"object"} and (arguments[1] is Any or fits(arguments[1], values))
    if dataclasses.is_dataclass(hint):
        return [choice.get("properties") for choice in choices] == [list_own_fields(hint.__name__)]
    return kinds == {PLAIN_TYPES.get(hint)}


def list_own_fields(name):
    return list_fields(PLACES.get(name, name))


def list_names(table, name):
    return set(table.get(name, "").split())


@pytest.mark.parametrize("name", RECORDS)
def test_record_and_schema_differ_only_in_the_listed_fields(name):
    own = {field.name for field in dataclasses.fields(RECORDS[name])}
    assert list_own_fields(name).keys() - own == list_names(LEFT_OUT, name)
    assert own - list_own_fields(name).keys() == list_names(ADDED, name)


@pytest.mark.parametrize("name", RECORDS)
def test_only_the_listed_fields_have_another_type(name):
    hints = typing.get_type_hints(RECORDS[name])
    schemas = list_own_fields(name)
    misfits = {field for field in hints.keys() & schemas if not fits(hints[field], schemas[field])}
    assert misfits == list_names(CONVERTED, name)


@pytest.mark.parametrize("name", RECORDS)
def test_field_that_may_be_null_allows_none_or_has_a_default(name):
    schemas = list_own_fields(name)
    for field in dataclasses.fields(RECORDS[name]):
        may_be_null = any(
            one["type"] == "null" for one in list_choices(schemas.get(field.name, {}))
        )
        if may_be_null and field.default is dataclasses.MISSING:
            assert types.NoneType in typing.get_args(field.type), field.name
