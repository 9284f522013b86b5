"""Reads the schemas of the API's document, for the tests that compare the client with it."""

import json
from pathlib import Path

DOCUMENT = Path(__file__).parents[3] / "docs/reference/openapi.json"
SCHEMAS = json.loads(DOCUMENT.read_text())["components"]["schemas"]


def resolve(schema):
    return resolve(SCHEMAS[schema["$ref"].rpartition("/")[2]]) if "$ref" in schema else schema


def merge_properties(schema):
    schema = resolve(schema)
    parts = [merge_properties(part) for part in schema.get("allOf", [])]
    return schema.get("properties", {}) | {name: part[name] for part in parts for name in part}


def list_fields(place):
    """Returns the schema of each field. `place` is a schema's name, and then that of a variant."""
    name, _, variant = place.partition(" ")
    if variants := SCHEMAS[name].get("oneOf"):
        fields = [one["properties"] for one in variants]
        chosen = next(one for one in fields if one["type"]["enum"] == [variant])
        return {name: schema for name, schema in chosen.items() if name != "type"}
    return merge_properties(SCHEMAS[name])
