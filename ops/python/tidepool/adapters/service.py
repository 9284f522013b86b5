"""Provides the images of Compose projects, and starts a plain service as a sandbox."""

import asyncio
import logging
import time
from collections.abc import Mapping
from dataclasses import replace
from weakref import WeakValueDictionary

from .. import AsyncClient, AsyncSandbox, ImageInfo, Project
from ..records import Json
from . import TTL_S
from .compose import IGNORED, Healthcheck, Service, convert_healthcheck

# Their only purpose is to keep a container alive, which a sandbox does not need.
IDLE_COMMANDS = [["tail", "-f", "/dev/null"], ["sleep", "infinity"]]
MAX_CHECK_PAUSE_S = 1.0

logger = logging.getLogger(__name__)


class ServiceImages:
    """Builds or pulls each image of a task once, however many samples wait for it."""

    def __init__(self) -> None:
        self._images: dict[str, ImageInfo] = {}
        self._provided: dict[str, Mapping[str, str]] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def provide_image(self, client: AsyncClient, service: Service) -> ImageInfo:
        key = repr([service.image, service.pull, service.build])
        async with self._locks.setdefault(key, asyncio.Lock()):
            if key not in self._images:
                self._images[key] = await fetch_image(client, service)
            return self._images[key]

    async def provide_images(self, client: AsyncClient, project: Project) -> Project:
        key = repr(project.images)
        async with self._locks.setdefault(key, asyncio.Lock()):
            if key not in self._provided:
                result = await client.provide_images(project, on_log=logger.debug)
                self._provided[key] = result.provided
            return replace(project, provided=self._provided[key])


async def fetch_image(client: AsyncClient, service: Service) -> ImageInfo:
    # The client has warned of the other ignored keys.
    if ignored := [key for key in service.ignored if key in IGNORED.values()]:
        logger.warning("Tidepool ignores %s of %s", ", ".join(ignored), service.name)
    if service.build is None:
        return await client.pull_image(service.image or "", **service.pull)
    # An image without a name is known by its content, so other evaluations cannot replace it.
    return await client.build_image("", on_log=logger.debug, **service.build)


def choose_argv(service: Service, image: ImageInfo) -> list[str]:
    command = image.cmd if service.command is None else service.command
    if service.entrypoint == [""]:
        return command or []
    if service.entrypoint is not None:
        return service.entrypoint + (service.command or [])
    return (image.entrypoint or []) + (command or [])


def inherit_healthcheck(image: ImageInfo, changes: Json) -> Healthcheck | None:
    layers = [image.health_check or {}, {"start_interval_ms": image.start_interval_ms}, changes]
    return convert_healthcheck({k: v for layer in layers for k, v in layer.items() if v})


def choose_healthcheck(service: Service, image: ImageInfo) -> Healthcheck | None:
    changes = service.image_check
    check = service.healthcheck if changes is None else inherit_healthcheck(image, changes)
    return replace(check, first_check=0) if check and service.has_quick_checks else check


async def start_service(
    client: AsyncClient, service: Service, image: ImageInfo, name: str
) -> AsyncSandbox:
    sandbox = await client.create(image.name, name=name, ttl=TTL_S, **service.create)
    try:
        if service.hosts:
            files = sandbox.files.as_user("0")
            added = "\n".join(["", *service.hosts, ""]).encode()
            await files.write("/etc/hosts", await files.read("/etc/hosts") + added)
        if (argv := choose_argv(service, image)) and argv not in IDLE_COMMANDS:
            await sandbox.start(argv, stdin=service.has_stdin)
        if check := choose_healthcheck(service, image):
            await wait_until_healthy(sandbox, check)
    except BaseException:
        await sandbox.remove()
        raise
    return sandbox


async def wait_until_healthy(sandbox: AsyncSandbox, check: Healthcheck) -> None:
    """Gives a service at least the time and the tries that Docker would, but looks more often."""
    tries, deadline = 0, time.monotonic() + check.start_period + check.interval * check.retries
    await asyncio.sleep(check.first_check)
    while (result := await sandbox.exec(check.command, timeout=check.timeout or None)).code != 0:
        tries += 1
        if tries > check.retries and time.monotonic() > deadline:
            raise RuntimeError(f"the healthcheck keeps failing: {result.text}{result.error_text}")
        await asyncio.sleep(min(check.interval, MAX_CHECK_PAUSE_S))
