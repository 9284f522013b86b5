"""Every route of both APIs, with credentials that must not open it."""

import itertools
import json
import os
import re
import subprocess

import httpx
from e2b import Sandbox, Secret, Template, Volume

from conftest import ADDRESSES, BINARIES, open_http
from hosts import OPS

METHODS = ["get", "post", "put", "delete", "patch"]
OPEN = {"/healthz", "/readyz", "/v1/authority"}
# Each request finds its required fields here, so that it fails only for its caller.
QUERY = {"from": "@1", "to": "@1", "path": "/root/note", "key": "k"}
FIELDS = {
    "argv": ["true"], "name": "x", "names": ["x"], "from": "x", "key": "k", "cols": 9, "rows": 9,
    "signal": 9, "text": "", "version": 0, "resolution": "repeat", "checkpoint": "@1",
}  # fmt: skip


def fill(path, values):
    return re.sub(r"\{\*?(\w+)\}", lambda found: values.get(found[1], "1"), path)


def build_request(document, operation, fields):
    content = operation.get("requestBody", {}).get("content", {}).get("application/json")
    name = content["schema"].get("$ref", "").split("/")[-1] if content else ""
    known = document["components"]["schemas"].get(name, {}).get("properties", {})
    asked = {one["name"] for one in operation.get("parameters", []) if one["in"] == "query"}
    return {
        "json": {key: fields[key] for key in fields if key in known} if content else None,
        "params": {key: QUERY[key] for key in QUERY if key in asked},
    }


def send(client, method, path, **request):
    with client.stream(method, path, **request) as response:
        text = "" if path.endswith("/stream") else response.read().decode(errors="replace")
    # A stream has its failure in a line.
    if failure := re.match(r'{"type":"error","error":{"kind":"(\w+)"', text):
        return {"invalid": 400, "not_found": 404}.get(failure[1]), text
    return response.status_code, text


def join_others(operator, found, join, team):
    revoked = join(team, at=1)
    revoked.cli("sandbox list")
    operator("token revoke", revoked.token[4:20])
    return revoked, join(team, "--read-only", at=1), found()


def test_every_route_of_the_document(operator, found, join):
    owner = found()
    victim = owner.cli("sandbox create private root --writes once")["id"]
    owner.cli("exec private -- sh -c", "echo private >/root/note")
    owner.cli("image tag root private")
    owner.cli("secret set private --host api.good.test", stdin="a long value")
    owner.client.create_volume("private").write("/root/note", "private")
    revoked, reader, other = join_others(operator, found, join, owner.team)
    document, stranger = owner.http.get("/v1/openapi.json").json(), open_http(ADDRESSES[0], {})
    # A host ends the connection of a caller without credentials after a while.
    stranger.headers["Connection"] = revoked.http.headers["Connection"] = "close"
    views = ["turn list private", "image list", "secret list", "volume list", "events"]
    before, wrong, tried = [owner.cli(view) for view in views], [], 0

    for (path, item), method in itertools.product(document["paths"].items(), METHODS):
        if method not in item:
            continue
        tried += 1
        access = item[method].get("x-team-access")
        assert access, f"{method} {path} has no rule in api/access/rules.rs"
        assert (access == "open") == (path in OPEN), path
        request = build_request(document, item[method], FIELDS | {"sandbox": victim})
        is_reading = method == "get" and not re.search("/ports/|/model/", path)
        cases = (
            [] if path in OPEN else [(stranger, "private", [401]), (revoked.http, victim, [401])]
        )
        if access == "none" or not is_reading:
            cases.append((reader.http, "private", [403]))
        elif not path.endswith("/watch"):
            cases.append((reader.http, "private", [200, 400, 404]))
        if access == "none":
            cases.append((owner.http, "private", [403]))
        elif "{sandbox}" in path:
            names = ["private", f"{owner.team}~private", victim, victim[:8]]
            cases += [(other.http, name, [404]) for name in names]
        elif "{" in path:
            cases.append((other.http, f"{owner.team}~private", [400, 403, 404]))
        elif path != "/v1/openapi.json":
            _, text = send(other.http, method, path, **request)
            assert not re.search(rf"private\b|{victim}", text), (path, text)
        for client, name, expected in cases:
            values = dict.fromkeys(["sandbox", "image", "secret", "volume"], name)
            values |= {"team": owner.team}
            status, text = send(client, method, fill(path, values), **request)
            if status not in expected:
                wrong.append(f"{method} {fill(path, values)}: {status} for {expected}: {text:.200}")

    assert not wrong, "\n".join(wrong)
    assert tried > 100
    assert [owner.cli(view) for view in views] == before
    assert reader.client.get("private").files.read("/root/note") == b"private\n"


def list_gateway_paths():
    """The gateway has no document of its routes, so they come from its source."""
    for file in (OPS.parent / "scheduler/e2b/src").rglob("*.rs"):
        source = file.read_text().split("#[cfg(test)]")[0]
        routes = re.findall(r'\.route\(\s*(&one\()?"([^"]*)"', source)
        assert len(routes) == source.count(".route("), file
        nests = re.findall(r'\.nest\("([^"]*)"', source)
        for is_of_one, path in routes:
            yield [f"/sandboxes/{{id}}{path}"] if is_of_one else [p + path for p in ["", *nests]]


def test_every_route_of_the_gateway(operator, found, join, gateway):
    owner = found()
    key = {"api_key": owner.token}
    victim = Sandbox.create("root", 3600, metadata={"private": "private"}, **key)
    template = Template.build(Template().from_template("root"), "private", **key)
    secret = Secret.create("private", "a long value", **key).secret_id
    Volume.create("private", **key)
    leaver = join(owner.team)
    ended = Sandbox.connect(victim.sandbox_id, 3600, api_key=leaver.token)._envd_access_token
    operator("token revoke", leaver.token[4:20])
    reader, other = join(owner.team, "--read-only"), found()
    foreign = Sandbox.create("root", 3600, api_key=other.token)._envd_access_token
    callers = {"nobody": ("", ""), "revoked": (leaver.token, ended), "reader": (reader.token, "")}
    callers["other"] = other.token, foreign
    before, wrong = owner.cli("turn list", victim.sandbox_id), []

    forged = {
        "expires": 2**60,
        "signature": "0" * 64,
        "team": owner.team,
        "token": owner.token[4:20],
    }
    for spellings in list_gateway_paths():
        is_served = False
        for path, method, caller in itertools.product(spellings, METHODS, callers):
            values = {"id": template.template_id if "templates" in path else victim.sandbox_id}
            values |= {"id": "private"} if "/volume" in path else {}
            values |= {"build": template.build_id, "secret": secret, "name": "private"}
            url = fill(path, values | {"hash": "a" * 64})
            headers = dict(zip(["X-API-Key", "X-Access-Token"], callers[caller], strict=True))
            headers |= {"E2b-Sandbox-Id": victim.sandbox_id, "E2b-Sandbox-Port": "49983"}
            body = {"timeout": 1, "value": "another value"}
            status, text = send(gateway, method, url, headers=headers, json=body, params=forged)
            if "does not offer" in text:
                continue
            is_served = True
            if status in (401, 403) or '"unauthenticated"' in text:
                continue
            if caller == "reader":
                is_right = method == "get" and not re.search(r'AccessToken":"\w|signature', text)
            elif caller == "other" and "{" not in path:
                is_right = not re.search(f"private|{victim.sandbox_id}", text)
            elif caller == "other" and "{hash}" in path:
                # An upload belongs to a team, whatever the template.
                is_right = f"&team={other.team}&" in text
            else:
                is_right = caller == "other" and status == 404
            if not is_right:
                wrong.append(f"{caller}: {method} {url}: {status} {text:.200}")
        assert is_served, spellings

    assert not wrong, "\n".join(wrong)
    assert owner.cli("turn list", victim.sandbox_id) == before
    assert victim.commands.run("echo alive").stdout == "alive\n"
    assert Sandbox.create("private", **key).is_running()


def start_as(token, *arguments):
    env = os.environ | {"TIDEPOOL_TOKEN": token, "TIDEPOOL_HOSTS": ADDRESSES[0]}
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([BINARIES / "tidepool", *arguments], env=env, text=True, **pipes)


def test_every_channel_of_ssh(operator, found, join):
    owner = found()
    victim = owner.cli("sandbox create private root")["id"]
    revoked, reader, other = join_others(operator, found, join, owner.team)
    before = owner.cli("turn list private")
    callers = [(revoked, victim, "revoked"), (reader, "private", "read")]
    callers += [(other, name, "no sandbox") for name in [f"{owner.team}~private", victim]]
    for member, name, cause in callers:
        channels = [
            [name, "touch /root/note"],
            ["-tt", name],
            ["-oSessionType=subsystem", name, "sftp"],
        ]
        channels.append(["-N", "-oExitOnForwardFailure=yes", "-R9:localhost:9", name])
        # The other callers fail at the login, before any channel.
        for words in channels if member is reader else channels[:1]:
            with start_as(member.token, "ssh", *words) as ssh:
                said = ssh.stdout.read()
            assert ssh.returncode == 255 and cause in said, (words, said)
    assert owner.cli("turn list private") == before
    with start_as(owner.token, "ssh", "private", "ls /root; echo in") as ssh:
        assert ssh.stdout.read() == "in\n"


def ask_mcp(http, token, method, params):
    headers = {"Authorization": f"Bearer {token}", "Accept": "application/json, text/event-stream"}
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    response = http.post("/mcp", headers=headers, json=request)
    found = re.search(r"^data: ({.*)", response.text, re.MULTILINE)
    return json.loads(found[1])["result"] if found else response.status_code


def test_every_tool_of_mcp(operator, found, join, request):
    owner = found()
    victim = owner.cli("sandbox create private root")["id"]
    owner.cli("exec private -- sh -c", "echo private >/root/note")
    owner.cli("image tag root private")
    revoked, reader, other = join_others(operator, found, join, owner.team)
    other.cli("sandbox create own root")
    # No request may act with the server's own token.
    server = start_as(owner.token, "mcp", "--listen=127.0.0.1:0")
    request.addfinalizer(lambda: (server.kill(), server.communicate()))
    http = httpx.Client(base_url=server.stdout.readline().removesuffix("/mcp\n"), timeout=120)
    request.addfinalizer(http.close)
    values = {"name": "x", "image": "root", "command": "true", "path": "/root/note", "content": ""}
    values |= {"old_text": "private", "new_text": "", "from": "@1", "checkpoint": "@1"}
    before, tools = owner.cli("turn list private"), ask_mcp(http, owner.token, "tools/list", {})

    def call(token, tool, **chosen):
        needed = tool["inputSchema"].get("required", [])
        arguments = {key: (values | chosen)[key] for key in needed}
        return ask_mcp(http, token, "tools/call", {"name": tool["name"], "arguments": arguments})

    for tool in tools["tools"]:
        name, own = tool["name"], {"sandbox": "private"}
        own |= {"path": "/root"} if name == "list_files" else {}
        assert [call(token, tool, **own) for token in ["none", revoked.token]] == [401, 401], name
        is_refused = call(reader.token, tool, **own)["isError"]
        assert is_refused != tool["annotations"]["readOnlyHint"], name
        for foreign in [f"{owner.team}~private", victim]:
            choices = [{"sandbox": foreign, "image": foreign}]
            choices += [{"sandbox": "own", "from": foreign}] if name == "merge" else []
            for chosen in choices:
                result = call(other.token, tool, **chosen)
                if name in ["list_images", "list_sandboxes"]:
                    assert "private" not in str(result), result
                else:
                    assert result["isError"], (name, chosen, result)
    assert len(tools["tools"]) >= 15
    assert owner.cli("turn list private") == before
