"""Prints the schemas of an OpenAPI document as TypeScript types, for `ops/console/run`."""

import json
import sys
from pathlib import Path
from typing import Any

Schema = dict[str, Any]

PLAIN_TYPES = {"integer": "number", "number": "number", "string": "string", "boolean": "boolean"}


def format_object(schema: Schema) -> str:
    fields = [
        f"{json.dumps(name)}{'' if name in schema.get('required', []) else '?'}: {format_type(own)}"
        for name, own in schema.get("properties", {}).items()
    ]
    if fields:
        return f"{{ {'; '.join(fields)} }}"
    return f"Record<string, {format_type(schema.get('additionalProperties') or {})}>"


def format_type(schema: Schema) -> str:
    """Returns the type of a schema.

    >>> format_type({"type": "array", "items": {"type": ["integer", "null"]}})
    '(number | null)[]'
    >>> field = {"oneOf": [{"enum": ["a"]}, {"$ref": "#/components/schemas/B"}]}
    >>> format_type({"type": "object", "properties": {"x": field, "y": {}}, "required": ["x"]})
    '{ "x": ("a") | (B); "y"?: unknown }'
    """
    if "$ref" in schema:
        return str(schema["$ref"].rpartition("/")[2])
    if "enum" in schema:
        return " | ".join(map(json.dumps, schema["enum"]))
    for keyword, operator in [("oneOf", " | "), ("allOf", " & ")]:
        if keyword in schema:
            return operator.join(f"({format_type(part)})" for part in schema[keyword])
    kind = schema.get("type")
    if isinstance(kind, list):
        return " | ".join(format_type(schema | {"type": one}) for one in kind)
    if kind == "array":
        return f"({format_type(schema['items'])})[]"
    if kind == "object":
        return format_object(schema)
    return "null" if kind == "null" else PLAIN_TYPES.get(str(kind), "unknown")


if __name__ == "__main__":
    for title, found in json.loads(Path(sys.argv[1]).read_text())["components"]["schemas"].items():
        print(f"export type {title} = {format_type(found)};")
