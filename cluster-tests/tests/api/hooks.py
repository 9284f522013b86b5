"""Hooks and checks with which schemathesis tests a real daemon. `conformance.rs` starts both.

Random names find nothing, so most requests are aimed at a prepared sandbox. Paths of the host stay
in a scratch directory. After each request, the daemon is put back into its prepared state.
"""

import itertools
import json
import os
import zlib
from pathlib import Path

import jsonschema_rs
import requests
import schemathesis
import urllib3

urllib3.disable_warnings()
SCRATCH = Path(os.environ["TIDEPOOL_TEST_SCRATCH"])
URL = os.environ["TIDEPOOL_TEST_URL"]
CERTIFICATE = (str(SCRATCH / "operator/client.pem"), str(SCRATCH / "operator/client.key"))
LINES = "application/x-ndjson"
MAX_FORKS = 1000
MAX_DISK = 8 << 40
# The share of operations that must have succeeded at least once.
MIN_REACHED = 0.5
PREPARED = {"web", "twin"}
NUMBERS = itertools.count()


def ask(method, path, **options):
    response = requests.request(method, URL + path, cert=CERTIFICATE, verify=False, **options)
    assert response.ok, f"{method} {path}: {response.text}"
    return response


def follow(path, body):
    last = json.loads(ask("POST", path, json=body).content.splitlines()[-1])
    assert last["type"] in ("done", "exit"), f"{path}: {last}"


def prepare_sandboxes():
    """Leaves `web` and its fork `twin` running. A dead sandbox rightly answers with status 503."""
    states = {s["name"]: s["state"] for s in ask("GET", "/v1/sandboxes").json()}
    for name in PREPARED:
        if states.get(name) == "paused":
            states[name] = ask("POST", f"/v1/sandboxes/{name}/resume").json()["state"]
    is_usable = all(states.get(name) == "running" for name in PREPARED)
    for name in set(states) - (PREPARED if is_usable else set()):
        ask("DELETE", f"/v1/sandboxes/{name}?forget=true")
    if not is_usable:
        follow("/v1/sandboxes", {"name": "web", "image": "small"})
        ask("PUT", "/v1/sandboxes/web/files/content?path=/data/file", data=b"text")
        follow("/v1/sandboxes/web/fork", {"name": "twin"})


def start_command():
    """Returns the key of a running command in `web` that reads all input."""
    jobs = ask("GET", "/v1/sandboxes/web/jobs").json()
    for request in (job["request"] for job in jobs):
        if request["key"].startswith("reader-"):
            return request["key"]
    key = f"reader-{next(NUMBERS)}"
    size = {"cols": 80, "rows": 24}
    body = {"argv": ["cat"], "key": key, "background": True, "stdin": True, "tty": size}
    with ask("POST", "/v1/sandboxes/web/exec", json=body, stream=True) as response:
        assert json.loads(next(response.iter_lines()))["type"] == "started"
    return key


def tag_spare_image():
    """Returns the name of an image that a request may replace or remove."""
    ask("POST", "/v1/images/small/tag", json={"name": "spare"})
    return "spare"


def replace_text(container, key, choose):
    """Replaces a value only if it is a text, so that a wrong type still reaches the daemon."""
    if isinstance(container, dict) and isinstance(container.get(key), str):
        container[key] = choose(container[key]) if callable(choose) else choose


def confine_source(text):
    return text if not text.startswith("/") else f"{SCRATCH}/tree/{text.replace('..', '')}"


def confine(case, operation, body):
    """Keeps a request away from the machine, and from work without an end."""
    replace_text(body, "source", confine_source)
    # schemathesis reuses names from responses, and all later requests need this image.
    if case.method in ("DELETE", "PUT") and (case.path_parameters or {}).get("image") == "small":
        case.path_parameters["image"] = tag_spare_image()
    if operation.endswith("_image"):
        replace_text(body, "name", lambda name: "spare" if name == "small" else name)
    # No location of backups may name a bucket, or another directory.
    for container in [case.query, body]:
        if isinstance(container, dict) and container.get("location") is not None:
            container["location"] = f"{SCRATCH}/backups"
    for mount in body["mounts"] if isinstance(body.get("mounts"), list) else []:
        replace_text(mount, "source", confine_source)
        if isinstance(mount, list):
            mount.clear()
    if body.get("network") is True:
        body["network"] = False
    # Rules would give the sandbox a network too.
    if isinstance(body.get("egress"), dict | list):
        body["egress"] = None
    if isinstance(body.get("count"), int) and 2 < body["count"] <= MAX_FORKS:
        body["count"] = 2
    if isinstance(body.get("disk_bytes"), int) and 1 << 30 < body["disk_bytes"] <= MAX_DISK:
        body["disk_bytes"] = 1 << 30
    # A build neither runs a command nor pulls an image.
    if operation == "build_image":
        replace_text(body, "dockerfile", lambda text: text and f"FROM scratch\n{text}")
        replace_text(body.get("base"), "name", "scratch")
    # The only host has nowhere to send its sandboxes, and would wait until the deadline.
    if operation == "evacuate_host" and isinstance(body.get("deadline_ms"), int):
        body["deadline_ms"] = min(body["deadline_ms"], 100)
    # A stream of events never ends. One that begins beyond the log is refused.
    if operation == "follow_events":
        case.query = {**(case.query or {}), "after": 1 << 62}
    # A watch of a directory that exists never ends.
    below = "/absent/" if operation == "watch_dir" else "/data/"
    for container, key in [(case.query, "path"), (body, "path"), (body, "to")]:
        replace_text(container, key, lambda text: below + text.replace("..", ""))
    if operation == "watch_dir" and not isinstance((case.query or {}).get("path"), str):
        case.query = {**(case.query or {}), "path": below}
    if operation == "read_file" and "path" not in (case.query or {}):
        case.query = {**(case.query or {}), "path": below}
    if isinstance(body.get("argv"), list) and body["argv"] and isinstance(body["argv"][0], str):
        body["argv"][0] = "/absent/" + body["argv"][0]


def list_valid_fields(operation):
    """Returns the fields without which a request is hardly ever valid."""
    name = f"new-{next(NUMBERS)}"
    return {
        "import_image": {"name": name, "source": f"{SCRATCH}/tree"},
        "pull_image": {"if_missing": True, "platform": None},
        "tag_image": {"name": name},
        "create_sandbox": {"name": name, "image": "small", "needs": []},
        "fork_sandbox": {"name": name, "checkpoint": None},
        "fork_many": {"name": name, "names": [], "count": 1, "checkpoint": None},
        "keep_ready": {"forks": 1, "ttl_s": 1},
        "set_secret": {"value": "value", "hosts": ["a.test"]},
        "create_token": {"team": "lab", "name": "holder"},
        "begin_transaction": {"key": ""},
        "build_image": {"name": name, "dockerfile": "FROM small", "base": None, "steps": []},
        "merge_sandbox": {"from": "twin"},
        "restore_sandbox": {"checkpoint": None, "force": True},
        "roll_back": {"checkpoint": "@2"},
        "run_exec": {"argv": ["true"]},
        "move_sandbox": {"host": "first"},
        "invite_hosts": {"minutes": 1},
        "set_labels": {"sandbox": "web"},
        "keep_checkpoint": {"sandbox": "web"},
        "create_backup": {"location": f"{SCRATCH}/backups"},
        "set_rule": {"keep": {"last": 3}, "sandbox": None},
        "preview_rule": {"keep": {"last": 1}, "sandbox": None},
    }.get(operation, {})


def aim(case, operation, body):
    """Puts the names of things that exist into a request."""
    parameters = case.path_parameters or {}
    replace_text(parameters, "sandbox", "web")
    replace_text(parameters, "checkpoint", "@1")
    replace_text(parameters, "secret", "TOKEN")
    replace_text(parameters, "team", "lab")
    replace_text(parameters, "image", lambda _: tag_spare_image())
    replace_text(parameters, "key", lambda _: start_command())
    if isinstance(parameters.get("node"), int):
        parameters["node"] = 1
    body.update(list_valid_fields(operation))
    query = {
        "compare_checkpoints": {"from": "@1"},
        "list_changed_paths": {"from": "@1", "to": "@2"},
        "list_changed_lines": {"from": "@1", "to": "@2", "path": "data/file"},
        "read_file": {"path": "/data/file"},
        "describe_path": {"path": "/data/file"},
        "write_file": {"path": "/data/written"},
        "list_dir": {"path": "/data"},
    }
    case.query = {**(case.query or {}), **query.get(operation, {})}


@schemathesis.hook
def after_load_schema(ctx, schema):
    prepare_sandboxes()


@schemathesis.hook
def before_call(ctx, case, kwargs):
    operation = case.operation.definition.raw["operationId"]
    body = case.body if isinstance(case.body, dict) else {}
    # A JSON list fills the fields of a struct in their order, and would pass `confine`.
    if isinstance(case.body, list):
        case.body = [None for _ in case.body]
    fingerprint = zlib.crc32(repr((case.path_parameters, case.query, case.body)).encode())
    confine(case, operation, body)
    if fingerprint % 4:
        aim(case, operation, body)


@schemathesis.hook
def after_call(ctx, case, response):
    if case.method != "GET" and response.status_code == 200:
        if "{host}" in case.operation.path:
            ask("POST", "/v1/hosts/first/state", json={"state": "active"})
        prepare_sandboxes()


def read_lines(response):
    if response.headers.get("content-type") != [LINES]:
        return []
    return [json.loads(line) for line in response.content.splitlines()]


@schemathesis.check
def lines_conform(ctx, response, case):
    """schemathesis neither reads lines of JSON, nor sees a server error in the last one."""
    for line in read_lines(response):
        content = case.operation.definition.raw["responses"]["200"]["content"][LINES]
        components = case.operation.schema.raw_schema["components"]
        jsonschema_rs.validate({**content["schema"], "components": components}, line)
        kind = line["error"]["kind"] if line["type"] == "error" else None
        assert kind not in ("failed", "corruption", "unavailable"), f"a server error: {line}"


@schemathesis.check
class OperationsAreReached:
    """A run in which the daemon refuses nearly everything shows nothing."""

    def __init__(self):
        self.tested, self.reached = set(), set()

    def after_response(self, ctx, response, case):
        self.tested.add(case.operation.label)
        failed = any(line["type"] == "error" for line in read_lines(response))
        if response.status_code == 200 and not failed:
            self.reached.add(case.operation.label)

    def after_run(self, ctx):
        missed = sorted(self.tested - self.reached)
        print(f"\n{len(self.reached)} operations succeeded. These never did: {missed}")
        assert len(self.reached) >= MIN_REACHED * len(self.tested), missed
