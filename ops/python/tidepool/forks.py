"""The requests for forks, and the names and keys of new sandboxes. `sandbox.py` uses them."""

import hashlib
import json
from contextlib import suppress
from typing import Any

from .api import Api, RoomWait, choose_key
from .errors import ConflictError, NotFoundError
from .records import Json


def make_name(prefix: str, key: str | None = None) -> str:
    """Makes a random name, or the name under which a request with this key finds its sandbox."""
    return f"{prefix}-{hashlib.sha256(choose_key(key).encode()).hexdigest()[:12]}"


def bind_key(key: str | None, request: Json) -> str:
    """Joins a caller's key with its request, so that another request with this key conflicts."""
    if not key:
        return choose_key(key)
    return hashlib.sha256(json.dumps([key, request], sort_keys=True).encode()).hexdigest()[:32]


def is_set(value: object) -> bool:
    """Unlike `bool`, it accepts 0 and an empty policy, which allows nothing."""
    return value is not None and value is not False and value != ""


async def post_demanding(
    api: Api, path: str, fields: Json, wishes: Json, room: RoomWait | None = None
) -> Any:
    """Sends a request with those of `wishes` that are set."""
    demands = {name: value for name, value in wishes.items() if is_set(value)}
    return await api.call("POST", path, room=room, json=fields | demands)


async def make_forks(
    api: Api, parent_url: str, batch: Json, wishes: Json, room: RoomWait, *, keeps_part: bool
) -> list[Json]:
    """Makes all forks of a batch, in their order. A failure removes them unless `keeps_part`."""
    numbered = [f"{batch['name']}-{number + 1}" for number in range(batch["count"])]
    chosen = batch.get("names", [])
    names = [*chosen, *numbered[len(chosen) :]]
    result = await post_demanding(api, f"{parent_url}/forks", batch, wishes, room)
    made = list(result["made"])
    try:
        # A batch gives only a text for a failure. A single fork waits for room, and has a reason.
        for failed in result["failed"]:
            number = names.index(failed["name"]) + 1
            fields = {"name": failed["name"], "checkpoint": batch["checkpoint"]}
            fields["key"] = f"{batch['key']}-{number}"
            made.append(await post_demanding(api, f"{parent_url}/fork", fields, wishes, room))
    except Exception as error:
        error.add_note(f"only {len(made)} of {batch['count']} forks could be made")
        if not keeps_part:
            await remove_forks(api, made)
        elif isinstance(error, ConflictError):
            # No repeat can complete this batch. A fork with later turns is somebody's work.
            await remove_forks(api, [fork for fork in made if fork["sandbox"]["turn"] == 1])
        raise
    return sorted(made, key=lambda fork: names.index(fork["sandbox"]["name"]))


async def remove_forks(api: Api, made: list[Json]) -> None:
    for fork in made:
        with suppress(NotFoundError):
            await api.call("DELETE", f"sandboxes/{fork['sandbox']['id']}", params={"forget": True})
