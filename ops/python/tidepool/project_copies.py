"""Packs the files and directories that the services of a project bind. `client.py` calls it.

The rules are those of `copies.rs` and `links.rs` in `ops/cli/src/commands/compose`.
"""

import asyncio
import hashlib
import logging
import tarfile
import tempfile
from base64 import b64encode
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import IO

from .api import Api, Retry, read_result
from .errors import InvalidError, NotFoundError
from .files import read_chunks
from .projects import Project
from .records import Json

ENTRY = "content"
# A creation has room for so many bytes of archives. Further copies are uploaded before it.
MAX_BYTES = 64 << 20
# The highest user or group id in a sandbox. Root gets the files of higher ids.
MAX_ID = 65535

log = logging.getLogger("tidepool")


async def build_group(api: Api, project: Project) -> Json:
    """Returns the group of a creation, with the provided images and with the copies."""
    archives: dict[str, Json] = {}
    group, limit = deepcopy(project.group), MAX_BYTES
    for copy in join_linked_copies(group, deepcopy(project.copies)):
        with tempfile.TemporaryFile() as tar:
            size = await asyncio.to_thread(pack_copy, Path(copy["path"]), copy["mounted"], tar)
            if size <= limit:
                archives[copy["volume"]] = {"archive": b64encode(tar.read()).decode()}
                limit -= size
            else:
                archives[copy["volume"]] = {"context": await upload_copy(api, tar)}
    services, volumes = group["services"], group.get("volumes", [])
    return group | {
        "services": [one | {"image": project.provided[one["name"]]} for one in services],
        "volumes": [one | archives.get(one["name"], {}) for one in volumes],
    }


async def upload_copy(api: Api, tar: IO[bytes]) -> str:
    """The same files get the same key, so that a retry is the same request and uploads nothing."""
    digest = hashlib.sha256()
    async for chunk in read_chunks(tar):
        digest.update(chunk)
    query = {"key": f"bind-{digest.hexdigest()}"}
    with suppress(NotFoundError):
        await api.call("GET", "builds/context", params=query)
        return query["key"]
    retry = Retry(api, "")
    while True:
        async with retry:
            upload = api.open("PUT", "builds/context", params=query, content=read_chunks(tar))
            async with upload as response:
                await read_result(response)
            return query["key"]


def join_linked_copies(group: Json, copies: list[Json]) -> list[Json]:
    """Returns the copies that lie in no other copy, and leads the mounts of the rest into these."""
    kept: list[tuple[Path, Json]] = []
    resolved = [(Path(copy["path"]).resolve(), copy) for copy in copies]
    for real, copy in sorted(resolved, key=lambda pair: pair[0]):
        if kept and real.is_relative_to(kept[-1][0]):
            top, outer = kept[-1]
            move_into(outer, real.relative_to(top), copy, group)
        else:
            kept.append((real, copy))
    return [copy for _, copy in kept]


def move_into(outer: Json, below: Path, inner: Json, group: Json) -> None:
    for path, must_exist in inner["mounted"].items():
        moved = path.replace(inner["path"], str(outer["path"] / below), 1)
        outer["mounted"][moved] = must_exist or outer["mounted"].get(moved, False)
    for service in group["services"]:
        for mount in service.get("mounts", []):
            if mount["volume"] == inner["volume"]:
                mount["volume"] = outer["volume"]
                mount["subpath"] = mount["subpath"].replace(ENTRY, str(ENTRY / below), 1)
    group["volumes"] = [one for one in group["volumes"] if one["name"] != inner["volume"]]


def list_missing(top: Path, mounted: dict[str, bool]) -> list[Path]:
    """Checks the mounted paths, and returns the directories to make, relative to `top`."""
    missing: set[Path] = set()
    for text, must_exist in mounted.items():
        path = Path(text)
        below = path.relative_to(top)
        if not path.exists():
            if must_exist:
                raise InvalidError(f"{path} does not exist")
            log.warning("%s does not exist, so its bind is an empty directory", path)
            missing.update(part for part in [below, *below.parents] if not (top / part).exists())
        elif path.resolve() != top.resolve() / below:
            raise InvalidError(f"{path} is bound too, and leads through a link; bind its target")
        elif not (path.is_file() or path.is_dir()):
            raise InvalidError(f"{path} is a socket, a pipe or a device, which no sandbox reaches")
    return sorted(missing)


def pack_copy(top: Path, mounted: dict[str, bool], archive: IO[bytes]) -> int:
    """Writes a tar, goes back to its beginning, and returns its size."""
    missing = list_missing(top, mounted)

    def check_member(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if member.isdev():
            log.warning("%r of %s is a pipe or a device, and is not copied", member.name, top)
            return None
        member.uid, member.gid = (0 if id > MAX_ID else id for id in [member.uid, member.gid])
        return member

    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        if top.exists():
            tar.add(top.resolve(), ENTRY, filter=check_member)
        for below in missing:
            directory = tarfile.TarInfo(str(ENTRY / below))
            directory.type, directory.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(directory)
    size = archive.tell()
    archive.seek(0)
    return size
