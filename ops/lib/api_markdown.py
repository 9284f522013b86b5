"""Renders the host's OpenAPI document as the manual's page of the API."""

from collections.abc import Iterator

from api_compatibility import Json, find_tag, list_alternatives, list_types

HEADER = """\
# HTTP API

<!-- `ops/api-reference` generates this page from the daemon's handlers and types. -->

[openapi.json](openapi.json) has the same as an OpenAPI document. A daemon serves its own at
`GET /v1/openapi.json`.
"""
EVENT_PREFIX = "Event_"


def render_reference(document: Json) -> str:
    parts = [HEADER, document["info"]["description"]]
    operations = [
        (f"{method.upper()} {path}", operation)
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    ]
    parts.append(render_path_parameters([operation for _, operation in operations]))
    tags = {tag["name"]: tag["description"] for tag in document["tags"]}
    for route, operation in operations:
        if operation["tags"][0] not in tags or not operation.get("summary"):
            raise ValueError(f"the handler of {route} needs a comment and a known tag")
    for tag, description in tags.items():
        parts.append(f"## {tag.capitalize()}\n{description}")
        parts += [render_operation(*pair) for pair in operations if pair[1]["tags"][0] == tag]
    parts.append("## Types\nA field that is not marked as required may be absent.")
    for name, schema in document["components"]["schemas"].items():
        if not name.startswith(EVENT_PREFIX):
            parts.append(render_type(document, name, schema))
    return "\n\n".join(part.strip() for part in parts) + "\n"


def render_table(head: list[str], rows: list[list[str]]) -> str:
    def render_row(cells: list[str]) -> str:
        return "| " + " | ".join(" ".join(c.split()).replace("|", r"\|") for c in cells) + " |"

    return "\n".join([render_row(head), "|" + "---|" * len(head), *map(render_row, rows)])


def render_path_parameters(operations: list[Json]) -> str:
    parameters = [p for operation in operations for p in operation["parameters"]]
    meanings = {p["name"]: p["description"] for p in parameters if p["in"] == "path"}
    rows = [[f"`{{{name}}}`", text] for name, text in sorted(meanings.items())]
    return render_table(["in a path", "meaning"], rows)


def render_operation(route: str, operation: Json) -> str:
    text = " ".join(filter(None, [operation["summary"], operation.get("description")]))
    lines = [f"### `{route}`", text, "", f"- Operation: `{operation['operationId']}`"]
    if "requestBody" in operation:
        lines.append(f"- Request: {describe_body(operation['requestBody'])}")
    for status, response in operation["responses"].items():
        if status == "200":
            lines.append(f"- Response: {describe_body(response)}")
        elif status == "4XX":
            lines.append(f"- Error: {describe_body(response)}")
        elif status != "5XX":
            code = "" if status == "default" else f"Status {status}. "
            lines.append(f"- Response: {code}{response['description']}")
    rows = [
        [f"`{p['name']}`", describe_field(p["schema"], p["required"]), p.get("description", "")]
        for p in operation["parameters"]
        if p["in"] == "query"
    ]
    if rows:
        lines += ["", render_table(["parameter", "type", "meaning"], rows)]
    return "\n".join(lines)


def describe_body(body: Json) -> str:
    ((kind, content),) = body["content"].items()
    schema = content["schema"]
    name = schema.get("$ref", "").rsplit("/", 1)[-1]
    if name.startswith(EVENT_PREFIX):
        return f"lines of {link('Progress')}, then {link(name.removeprefix(EVENT_PREFIX))}"
    if kind == "application/x-ndjson":
        return f"lines, each {describe_type(schema)}"
    return describe_type(schema) if kind == "application/json" else f"`{kind}`"


def link(name: str) -> str:
    return f"[{name}](#{name.lower()})"


def describe_type(schema: Json) -> str:
    if "$ref" in schema:
        return link(schema["$ref"].rsplit("/", 1)[1])
    if "oneOf" in schema:
        return " or ".join(sorted(map(describe_type, schema["oneOf"])))
    if "enum" in schema:
        return " or ".join(f"`{value}`" for value in schema["enum"])
    if "items" in schema:
        return f"list of {describe_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map to {describe_type(schema['additionalProperties'])}"
    if schema.get("properties"):
        fields = schema["properties"].items()
        return "{" + ", ".join(f"`{name}`: {describe_type(field)}" for name, field in fields) + "}"
    return " or ".join(list_types(schema))


def describe_field(schema: Json, is_required: bool) -> str:
    return describe_type(schema) + (", required" if is_required else "")


def find_description(schema: Json) -> str:
    """utoipa puts the comment of an optional reference on one of its alternatives."""
    texts = [one.get("description", "") for one in [schema, *schema.get("oneOf", [])]]
    return next(filter(None, texts), "")


def list_field_rows(schema: Json, skipped: str = "") -> Iterator[list[str]]:
    for name, field in schema.get("properties", {}).items():
        if name != skipped:
            is_required = name in schema.get("required", [])
            yield [f"`{name}`", describe_field(field, is_required), find_description(field)]


def render_type(document: Json, name: str, schema: Json) -> str:
    parts = [f"### {name}\n{schema.get('description', '')}".strip()]
    head = ["field", "type", "meaning"]
    alternatives = list_alternatives(document, schema)
    if len(alternatives) == 1:
        rows = list(list_field_rows(alternatives[0]))
        parts.append(render_table(head, rows) if rows else f"Type: {describe_type(schema)}.")
    elif all(map(find_tag, alternatives)):
        for variant in alternatives:
            field, value = find_tag(variant) or ("", "")
            parts.append(f"With `{field}` = `{value}`. {variant.get('description', '')}".strip())
            parts.append(render_table(head, list(list_field_rows(variant, field))))
    else:
        rows = [[describe_type(one), one.get("description", "")] for one in alternatives]
        parts.append(render_table(["one of", "meaning"], rows))
    return "\n\n".join(parts)
