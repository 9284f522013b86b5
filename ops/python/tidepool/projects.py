"""Compose projects: sends a host the files that its reader asks for. `client.py` calls it."""

import functools
import logging
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .api import Api
from .errors import InvalidError, TidepoolError
from .records import Json
from .text_files import read_text

MAX_FILES = 256
MAX_BYTES = 2 << 20
# The names that Docker Compose looks for, in its order.
USUAL_NAMES = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"]
OVERRIDE_NAMES = [
    f"{stem}.override.{end}" for stem in ["compose", "docker-compose"] for end in ["yml", "yaml"]
]
IMPLIED_VARIABLES = {"COMPOSE_PROFILES", "COMPOSE_PROJECT_NAME", "HOME"}
# Without this, a host of 0.8 leaves some fields of a project out.
ALL_FIELDS = {"newer_fields": "true"}
WORD = re.compile(r"\w+", re.ASCII)

Paths = str | Path | Sequence[str | Path]


@dataclass(frozen=True)
class Project:
    """A Compose project, as `read_compose` returns it and `create` takes it."""

    name: str
    warnings: list[str]
    ignored: list[str]
    """The keys that have an effect in Docker and none here, such as `services.web.ports`."""
    group: Json = field(repr=False)
    """This and the next two fields are those of the API's `ComposeProject`."""
    images: list[Json] = field(repr=False)
    copies: list[Json] = field(repr=False)
    provided: Mapping[str, str] = field(default_factory=dict)
    """The images that `provide_images` has built or pulled, by service."""

    @property
    def services(self) -> list[str]:
        """The names of the services, the default service first."""
        names = [service["name"] for service in self.group["services"]]
        return sorted(names, key=lambda name: name != self.group["default_service"])

    @property
    def wants_network(self) -> bool:
        """Whether Docker would let one of the services connect to the outside."""
        return any(not network.get("internal") for network in self.group.get("networks", []))


def list_paths(paths: Paths) -> list[Path]:
    given = [paths] if isinstance(paths, str | Path) else paths
    return [Path(path).absolute() for path in given]


def find_compose_files(path: Path) -> list[Path]:
    """A directory stands for its Compose file and its override file."""
    if not path.is_dir():
        return [path]
    main, override = (
        [path / name for name in names if (path / name).exists()][:1]
        for names in [USUAL_NAMES, OVERRIDE_NAMES]
    )
    if not main:
        raise InvalidError(f"{path} has no compose.yaml")
    return main + override


def read_file(path: str) -> str | None:
    """Returns None if no file is there. A `.env` may well be a directory."""
    try:
        return read_text(Path(path), MAX_BYTES)
    except (FileNotFoundError, IsADirectoryError, NotADirectoryError):
        return None


def select_variables(contents: Mapping[str, str | None], variables: Mapping[str, str]) -> Json:
    """The variables that no file names stay on this machine."""
    words = IMPLIED_VARIABLES.union(*(WORD.findall(text or "") for text in contents.values()))
    return {name: text for name, text in variables.items() if words.issuperset(WORD.findall(name))}


@functools.lru_cache(maxsize=1024)
def warn_once(path: str, warning: str) -> None:
    """An evaluation reads the same project for each of its samples."""
    logging.getLogger("tidepool").warning("%s: %s", path, warning)


async def read_project(
    api: Api, request: Json, variables: Mapping[str, str] | None, texts: Mapping[Path, str]
) -> Project:
    """Completes a request with the files and variables that the reader needs."""
    given = {str(path.absolute()): text for path, text in texts.items()}
    contents: dict[str, str | None] = {}
    wanted = request["files"]
    # The host refuses a project with more files.
    for _ in range(MAX_FILES + 1):
        contents |= {path: given[path] if path in given else read_file(path) for path in wanted}
        chosen = select_variables(contents, os.environ if variables is None else variables)
        body = request | {"contents": contents, "variables": chosen}
        reading = await api.call("POST", "compose/read", params=ALL_FIELDS, json=body)
        if project := reading.get("project"):
            for warning in project["warnings"]:
                warn_once(str(Path(request["files"][0]).parent), warning)
            keys = ["name", "warnings", "ignored", "group", "images", "copies"]
            return Project(**{key: project[key] for key in keys})
        wanted = reading["paths"]
    raise TidepoolError("the host keeps asking for further files")
