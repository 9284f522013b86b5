"""Lays a Harbor task's Compose files over the service `main`, as Harbor does for Docker.

`harbor.py` calls it.
"""

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from .. import AsyncClient, Project
from ..records import Json

MAIN = "main"
# Older tasks bind these directories by variables, in `main` or in other services.
LOG_DIRECTORIES = {
    "AGENT_LOGS": "/logs/agent",
    "ARTIFACTS": "/logs/artifacts",
    "VERIFIER_LOGS": "/logs/verifier",
}
# No machine has this directory, so a bind below it begins empty.
NOWHERE = "/nonexistent/tidepool"


@dataclass(frozen=True)
class ComposeTask:
    directory: Path
    files: Sequence[Path]
    variables: Mapping[str, str]
    """Those of the task and of Harbor. They win over the environment."""
    main: Json
    """Keys of `main` that the task's files may override."""
    image: str | None
    """The image of `main`, whatever the files say."""


def list_variables(task: ComposeTask) -> dict[str, str]:
    variables = {"TEST_DIR": "/tests", **os.environ, **task.variables}
    for name, path in LOG_DIRECTORIES.items():
        variables |= {f"ENV_{name}_PATH": path, f"HOST_{name}_PATH": NOWHERE + path}
    return variables | {"CONTEXT_DIR": str(task.directory)}


def write_main(keys: Json) -> str:
    """Writes a Compose file in which no text counts as a variable."""
    return json.dumps({"services": {MAIN: keys}}, ensure_ascii=False).replace("$", "$$")


async def read_task(client: AsyncClient, task: ComposeTask) -> Project:
    written = b"".join(path.read_bytes() for path in task.files)
    shared = [path for name, path in LOG_DIRECTORIES.items() if f"HOST_{name}".encode() in written]
    first = task.main | {
        "command": ["sh", "-c", "sleep infinity"],
        "volumes": [f"{NOWHERE}{path}:{path}" for path in shared],
    }
    base, last = task.directory / ".tidepool-base.yaml", task.directory / ".tidepool-last.yaml"
    texts = {base: write_main(first), last: ""}
    if task.image:
        keys = f"image: {json.dumps(task.image)}, pull_policy: never, build: !reset null"
        texts[last] = f"services: {{{MAIN}: {{{keys}}}}}"
    files = [base, *task.files, last]
    project = await client.read_compose(files, variables=list_variables(task), texts=texts)
    project.group["default_service"] = MAIN
    return project
