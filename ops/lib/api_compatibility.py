"""Finds the changes of an OpenAPI document that break clients of a release.

A document is flattened into promises, one line each: `ROUTE PLACE TYPES required|optional`. A place
is a path such as `response.mounts[].source`, in which `<type=done>` picks a variant and `=clean` is
a value of an enum. Names of schemas do not appear, so types may be renamed.
"""

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

Json = dict[str, Any]


class Promise(NamedTuple):
    types: frozenset[str]
    is_required: bool
    # The place that holds this one.
    parent: str = ""


def resolve(document: Json, schema: Json) -> Json:
    while "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rsplit("/", 1)[1]]
    return schema


def list_alternatives(document: Json, schema: Json) -> list[Json]:
    """Returns schemas without `oneOf` and `allOf`, of which a value fits one."""
    schema = resolve(document, schema)
    if "oneOf" in schema:
        return [one for part in schema["oneOf"] for one in list_alternatives(document, part)]
    if "allOf" not in schema:
        return [schema]
    joined: list[Json] = [{"type": "object", "properties": {}, "required": []}]
    for part in schema["allOf"]:
        joined = [
            {
                "type": "object",
                "properties": left["properties"] | right.get("properties", {}),
                "required": left["required"] + right.get("required", []),
            }
            for left in joined
            for right in list_alternatives(document, part)
        ]
    return joined


def list_types(schema: Json) -> list[str]:
    types = schema.get("type", "any")
    return [types] if isinstance(types, str) else list(types)


def find_tag(variant: Json) -> tuple[str, str] | None:
    """Returns the field and the value that mark a variant of an internally tagged enum."""
    for name, field in variant.get("properties", {}).items():
        if len(field.get("enum", [])) == 1:
            return name, field["enum"][0]
    return None


def flatten(
    document: Json, schema: Json, place: str, is_required: bool, parent: str
) -> Iterator[tuple[str, Promise]]:
    alternatives = list_alternatives(document, schema)
    types = frozenset(name for one in alternatives for name in list_types(one))
    yield place, Promise(types, is_required, parent)
    has_variants = sum(one.get("type") != "null" for one in alternatives) > 1
    for one in alternatives:
        inner, fields = place, dict(one.get("properties", {}))
        if has_variants and fields:
            tag = find_tag(one)
            inner += f"<{'='.join(tag) if tag else next(iter(fields))}>"
            yield inner, Promise(frozenset(["object"]), False, place)
            if tag:
                del fields[tag[0]]
        for value in one.get("enum", []):
            yield f"{place}={value}", Promise(frozenset(["value"]), False, place)
        for name, field in fields.items():
            needed = name in one.get("required", [])
            yield from flatten(document, field, f"{inner}.{name}", needed, inner)
        for key, mark in [("items", "[]"), ("additionalProperties", "{}")]:
            if isinstance(one.get(key), dict):
                yield from flatten(document, one[key], inner + mark, False, inner)


def flatten_operation(document: Json, route: str, operation: Json) -> Iterator[tuple[str, Promise]]:
    yield f"{route} route", Promise(frozenset(["route"]), False)
    for parameter in operation.get("parameters", []):
        place = f"{route} {parameter['in']}.{parameter['name']}"
        needed = parameter.get("required", False)
        yield from flatten(document, parameter["schema"], place, needed, f"{route} route")
    bodies = [("request", operation.get("requestBody", {}))]
    bodies.append(("response", operation["responses"].get("200", {})))
    for side, body in bodies:
        for kind, content in body.get("content", {}).items():
            place = f"{route} {side}" + ("" if kind == "application/json" else f"({kind})")
            yield from flatten(document, content["schema"], place, True, f"{route} route")


def collect_promises(document: Json) -> dict[str, Promise]:
    promises: dict[str, Promise] = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            promises.update(flatten_operation(document, f"{method.upper()} {path}", operation))
    # This has all fields of every other error.
    error = document["components"]["schemas"]["FileError"]
    promises.update(flatten(document, error, "ANY error response", True, ""))
    return promises


def list_promises(document: Json) -> list[str]:
    return sorted(
        f"{place} {'|'.join(sorted(p.types))} {'required' if p.is_required else 'optional'}"
        for place, p in collect_promises(document).items()
    )


def find_breaks(released_lines: list[str], document: Json) -> Iterator[str]:
    released = {}
    for line in released_lines:
        place, types, need = line.rsplit(" ", 2)
        released[place] = Promise(frozenset(types.split("|")), need == "required")
    current = collect_promises(document)
    gone = ""
    for place, old in released.items():
        new = current.get(place)
        if new is None:
            # The parts of a missing place follow it, and need no line of their own.
            route = " ".join(place.split(" ")[:2]) + " route"
            if place != route and route in released and route not in current:
                continue
            if not (gone and place.startswith(gone) and place[len(gone)] in ".<[{="):
                gone = place
                yield f"{place} is gone"
        elif not (new.types <= old.types if is_output(place) else new.types >= old.types):
            yield f"{place} was {'|'.join(sorted(old.types))}, and is {'|'.join(sorted(new.types))}"
        elif is_output(place) and old.is_required and not new.is_required:
            yield f"{place} may be absent now"
    for place, new in current.items():
        was_required = place in released and released[place].is_required
        is_new_duty = new.is_required and not was_required and new.parent in released
        if is_new_duty and not is_output(place):
            yield f"{place} is required now"


def list_announced(changelog: str) -> set[str]:
    """Returns the names in backticks that precede "Upgrade:" in the unreleased breaking changes."""
    names: set[str] = set()
    for release in re.split(r"^## ", changelog, flags=re.M)[1:]:
        section = re.search(r"^### Breaking changes\n(.*?)(?=^#|\Z)", release, flags=re.M | re.S)
        if section and "unreleased" in release.partition("\n")[0].lower():
            for item in re.split(r"^- ", section[1], flags=re.M):
                change, _, step = " ".join(item.split()).partition("Upgrade:")
                names.update(re.findall(r"`([^`]+)`", change) if step else [])
    return names


def is_announced(fault: str, names: set[str]) -> bool:
    """A route needs its path, which may have a `*`. Any other place needs its last name."""
    method, path, place = fault.split(" ")[:3]
    if place != "route":
        return re.findall(r"[\w-]+", place)[-1] in names
    patterns = [f"* {name}" if name.startswith("/") else name for name in names if "/" in name]
    return any(fnmatchcase(f"{method} {path}", pattern) for pattern in patterns)


def is_output(place: str) -> bool:
    return place.split(" ")[2].startswith("response")
