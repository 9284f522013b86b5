"""A Compose project with one plain service, which needs no group. `service.py` starts it.

Such a service also runs in a microVM. A host reads the project.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .. import Client, InvalidError, Project
from ..records import Json

# These parts of a service have no effect without a group.
IGNORED = {"hostname": "hostname", "shm_bytes": "shm_size"}
# The name of a document that is in no file.
DOCUMENT_NAME = "compose.json"

ReadEnvFile = Callable[[Path], Mapping[str, str]]


@dataclass(frozen=True)
class Healthcheck:
    command: str | list[str]
    interval: float
    timeout: float
    start_period: float
    retries: int
    first_check: float = 0
    """The age of the service from which a success counts."""


@dataclass(frozen=True)
class Service:
    name: str
    image: str | None
    pull: Json
    """Arguments of `AsyncClient.pull_image`."""
    build: Json | None
    """Arguments of `AsyncClient.build_image`."""
    create: Json
    """Arguments of `AsyncClient.create`."""
    entrypoint: list[str] | None
    command: list[str] | None
    has_stdin: bool
    hosts: list[str]
    """Lines for `/etc/hosts`."""
    healthcheck: Healthcheck | None
    ignored: list[str]
    image_check: Json | None = None
    """If set, the health check of the image applies, with these changes."""
    has_quick_checks: bool = False


def find_obstacle(project: Project) -> str | None:
    """Returns the reason why a project needs a group, if it does."""
    if len(project.services) > 1:
        return f"it has several services: {', '.join(project.services)}"
    [service], [image] = project.group["services"], project.images
    if service.get("mounts") or service.get("tmpfs"):
        return "it has volumes"
    build = image["build"] or {"secret_files": {}, "request": {}}
    if build["secret_files"] or any(map(build["request"].get, ["secrets", "dockerfile"])):
        return "its build has secrets or dockerfile_inline"
    return None


def convert_project(project: Project) -> Service:
    if obstacle := find_obstacle(project):
        raise ValueError(f"the project is not one plain service, since {obstacle}")
    [service], [image] = project.group["services"], project.images
    prefix = f"services.{service['name']}."
    ignored = [key.removeprefix(prefix) for key in project.ignored]
    ulimits = {name: (own["soft"], own["hard"]) for name, own in service.get("ulimits", {}).items()}
    env = dict(pair.split("=", 1) for pair in service.get("env", []))
    # Only the creation of a group reads this instruction.
    env.pop("TIDEPOOL_UNSET", None)
    return Service(
        name=service["name"],
        image=image["name"] or None,
        pull={"if_missing": image["pull"] != "always", "platform": image["platform"]},
        build=convert_build(image["build"]) if image["build"] else None,
        create={
            "cwd": service.get("cwd"),
            "user": service.get("user"),
            "env": env,
            "network": project.wants_network,
            "memory_bytes": service.get("memory_bytes"),
            "cpus": service.get("cpu_millis", 0) / 1000 or None,
            "pids": service.get("pids"),
            **({"ulimits": ulimits} if ulimits else {}),
        },
        entrypoint=service.get("entrypoint"),
        command=service.get("command"),
        has_stdin=bool(service.get("tty") or service.get("stdin_open")),
        hosts=[f"{address}\t{name}" for name, address in service.get("extra_hosts", {}).items()],
        healthcheck=convert_healthcheck(service.get("health_check", {})),
        ignored=ignored + [key for field, key in IGNORED.items() if field in service],
        image_check=service.get("health_check"),
        has_quick_checks=project.group.get("quick_checks", False),
    )


def convert_build(build: Json) -> Json:
    request = build["request"]
    return {
        "context": Path(build["context"]),
        "dockerfile": build["dockerfile"] and Path(build["dockerfile"]),
        "cache": request["fresh_from"] is None,
        **{key: request[key] for key in ["args", "target", "pull", "network"]},
    }


def convert_healthcheck(check: Json) -> Healthcheck | None:
    """Adds Docker's defaults to a `HealthCheck` of the API."""
    if not check.get("argv"):
        return None
    interval = check.get("interval_ms", 30_000) / 1000
    start_interval = check.get("start_interval_ms", 5000) / 1000
    return Healthcheck(
        command=check["argv"],
        interval=interval,
        timeout=check.get("timeout_ms", 30_000) / 1000,
        start_period=check.get("start_period_ms", 0) / 1000,
        retries=check.get("retries", 3),
        first_check=start_interval if check.get("start_period_ms") else interval,
    )


def describe_document(document: Any, directory: Path) -> Json:
    """Returns the arguments of `read_compose` for a document that is in no file."""
    path = directory / DOCUMENT_NAME
    return {"files": path, "texts": {path: json.dumps(document, ensure_ascii=False)}}


def read_now(arguments: Json) -> Project:
    """Asks the default hosts, and blocks. Raises `ValueError` for a faulty project."""
    try:
        with Client() as client:
            return client.read_compose(**arguments)
    except InvalidError as error:
        raise ValueError(str(error)) from None


def read_service(
    document: Any,
    directory: Path,
    variables: Mapping[str, str],
    read_env_file: ReadEnvFile | None = None,
) -> Service:
    """Relative paths begin in `directory`. Raises `ValueError` for all that a sandbox cannot do.

    `read_env_file` is not called, since the host parses these files.
    """
    arguments = describe_document(document, directory)
    return convert_project(read_now(arguments | {"variables": variables, "env_files": []}))


def interpolate(value: Any, variables: Mapping[str, str]) -> Any:
    """Replaces the variables in all values of a document."""
    if isinstance(value, dict):
        return {key: interpolate(item, variables) for key, item in value.items()}
    if isinstance(value, list):
        return [interpolate(item, variables) for item in value]
    return expand_text(value, variables) if isinstance(value, str) else value


def expand_text(text: str, variables: Mapping[str, str]) -> str:
    if "$" not in text:
        return text
    document = {"services": {"text": {"image": "none", "command": [text]}}}
    [expanded] = read_service(document, Path("/"), variables).command or []
    return expanded
