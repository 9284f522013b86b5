"""One sandbox: its commands, ports and checkpoints.

Programs get an `AsyncSandbox` from `AsyncClient`, or by forking another one.
"""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from typing import Any, Literal, Self, Unpack
from urllib.parse import quote

from .api import Api, RoomWait, choose_key, make_key
from .changes import Change, check_key
from .commands import AsyncCommand, ExecOptions, build_request, stream_with_input
from .egress import AsyncEgress, EgressPolicy, WriteInfo, WriteMode
from .errors import CommandError, ConflictError, DeadSandboxError, InvalidError, NotFoundError
from .files import AsyncFiles
from .forks import bind_key, make_forks, make_name, post_demanding, remove_forks
from .handles import NO_OWNER, SandboxApi
from .incidents import Incident
from .logs import Log, LogEntry, LogOptions, fetch_page, follow_pages, parse_log
from .output import collect_result
from .patches import Patch, parse_patch
from .ports import PortForwarder
from .records import (
    ExecEvent,
    ExecResult,
    Json,
    OnExpiry,
    ReadyInfo,
    RestoreInfo,
    SandboxInfo,
    ServiceStatus,
    parse_restore,
    parse_sandbox,
    parse_service,
)
from .renewals import Renewer


class AsyncSandbox:
    """A sandbox on any host. The end of a `with` block removes it.

    With your own `key`, a change happens once even if your program starts again.
    """

    def __init__(self, api: Api, info: Json, *, renewer: Renewer | None = None) -> None:
        self._renewer = renewer or Renewer(api)
        self._last_restore: RestoreInfo | None = None
        self._entered_in: int | None = None
        self.id: str = info["id"]
        self.name: str = info["name"]
        self._api = SandboxApi(api, self.id)
        self._api.set_owner(info.get("owner", NO_OWNER))
        self._api.seen.name = self.name
        self._api.note_description(info)
        self.files = AsyncFiles(self._api, self.id)
        self.egress = AsyncEgress(self._api, self.id)
        self._url = f"sandboxes/{self.id}"

    def __repr__(self) -> str:
        return f"<AsyncSandbox {self.name} ({self.id[:8]})>"

    async def __aenter__(self) -> Self:
        self._entered_in = os.getpid()
        return self

    async def __aexit__(self, *_: object) -> None:
        # A forked child that ends also leaves the blocks of its parent.
        if self._entered_in in (None, os.getpid()):
            try:
                await self.remove()
            except ConflictError as error:
                if error.reason != "taken_over":
                    raise

    @property
    def contents_verified(self) -> bool:
        """Whether the last fork, rollback or restore through this object has checked all files."""
        return bool(self._last_restore and self._last_restore.contents_verified)

    @property
    def last_restore(self) -> RestoreInfo | None:
        """The outcome of the last fork, rollback or restore through this object."""
        return self._last_restore

    @property
    def incidents(self) -> tuple[Incident, ...]:
        """The sandbox's mask, and the incidents in this object's results since its rollback."""
        return self._api.seen.all

    @property
    def masked(self) -> bool:
        """Whether a machine may have changed its results. A trainer drops such an episode."""
        return self._api.seen.is_masked

    async def describe(self) -> SandboxInfo:
        """Fetches the present state."""
        info = await self._api.call("GET", self._url)
        self._api.note_description(info)
        return parse_sandbox(info)

    async def take_over(self) -> None:
        """Shuts out all earlier handles of the sandbox, such as those of a trainer that hangs.

        Their later calls raise `ConflictError` with the reason `taken_over`, and their running
        commands go on. Pickles of this handle, and handles that `get` makes from now on, work.
        """
        owner = make_key()
        info = await self._api.base.call("POST", f"{self._url}/take-over", json={"owner": owner})
        self._api.set_owner(owner)
        self._api.note_description(info)

    async def exec(
        self,
        command: str | Sequence[str],
        *,
        input: str | bytes | None = None,
        max_output: int | None = None,
        check: bool = False,
        **options: Unpack[ExecOptions],
    ) -> ExecResult:
        """Runs a shell script or a list of arguments, and returns once its turn is committed.

        Keeps the last `max_output` bytes of each stream. With `check`, a failure raises.
        """
        result = await collect_result(self.stream(command, input=input, **options), max_output)
        if check and result.code != 0:
            raise CommandError(result)
        return result

    def stream(
        self,
        command: str | Sequence[str],
        *,
        input: str | bytes | None = None,
        **options: Unpack[ExecOptions],
    ) -> AsyncGenerator[ExecEvent, None]:
        """Runs a command. Yields `Started`, any number of `Output`, and `Exit`."""
        request = build_request(command, options)
        # Its turn tells whether it has changed anything.
        change = Change(options.get("key"), is_harmless=True)
        if input:
            return stream_with_input(self._api, self.id, request, input, change)
        return AsyncCommand(self._api, self.id, request, 0, change).stream()

    async def start(
        self, command: str | Sequence[str], *, stdin: bool = False, **options: Unpack[ExecOptions]
    ) -> AsyncCommand:
        """Starts a command in the background, and returns once a checkpoint holds it."""
        request = build_request(command, options) | {"background": True, "stdin": stdin}
        started = AsyncCommand(self._api, self.id, request, 0, Change(options.get("key")))
        async with aclosing(started.stream()) as events:
            await anext(events)
        return started

    async def follow(self, key: str, *, max_output: int | None = None) -> ExecResult:
        """Waits for the command of `key`, which may have begun or ended before a fork.

        It starts nothing, and is no replay. An unknown key raises `NotFoundError`.
        """
        check_key(key)
        command = AsyncCommand(self._api, self.id, {"key": key, "argv": [], "follow": True})
        return await command.wait(max_output=max_output)

    async def list_commands(self) -> list[AsyncCommand]:
        """Finds the running commands, also those of other clients."""
        jobs = await self._api.call("GET", f"{self._url}/jobs", needs=self.id)
        return [
            AsyncCommand(self._api, self.id, job["request"], job["stdin_bytes"]) for job in jobs
        ]

    async def read_log(self, **options: Unpack[LogOptions]) -> Log:
        """Returns the output of the commands, the entrypoint and background servers so far."""
        return parse_log(await fetch_page(self._api, self.id, dict(options)))

    def follow_log(self, **options: Unpack[LogOptions]) -> AsyncGenerator[LogEntry, None]:
        """Yields the log and all new output, until the sandbox is stopped, killed or removed."""
        return follow_pages(self._api, self.id, dict(options))

    def forward_port(
        self, port: int, *, local_port: int = 0, service: str | None = None
    ) -> AbstractAsyncContextManager[int]:
        """Gives a port of 127.0.0.1 that leads to `port` during the `with` block."""
        return PortForwarder(self._api, self.id, port, service).listen(local_port)

    async def list_services(self) -> list[ServiceStatus]:
        """Tells for each service of a group whether its program runs."""
        services = await self._api.call("GET", f"{self._url}/services", needs=self.id)
        return [parse_service(service) for service in services]

    async def stop_service(self, service: str, *, key: str | None = None) -> ServiceStatus:
        """Ends all processes of one service of a group. Commands can still enter it."""
        return await self._change_service(service, "stop", key)

    async def start_service(self, service: str, *, key: str | None = None) -> ServiceStatus:
        """Starts the program of a service again, unless it runs."""
        return await self._change_service(service, "start", key)

    async def checkpoint(self, *, key: str | None = None) -> str:
        """Commits the files and processes as they are now. Returns the checkpoint's id."""
        url, change = f"{self._url}/checkpoints", Change(key, (), is_harmless=True)
        turn = await self._api.call("POST", url, change=change, needs=self.id)
        self._api.note_description(turn)
        return str(turn["checkpoint"])

    async def make_patch(
        self,
        since: str = "@1",
        until: str | None = None,
        *,
        directory: str = "/",
        exclude: Sequence[str] = (),
        allow_partial: bool = False,
    ) -> Patch:
        """Returns the changes below a directory between two checkpoints, for `git apply`.

        A checkpoint is an id, or `@N` for a turn; the defaults are the creation and the present.
        `exclude` has gitignore patterns. A patch that lacks a changed file, such as one over
        16 MiB, raises `TidepoolError` unless you allow that.
        """
        patterns = exclude if isinstance(exclude, str) else "\n".join(exclude)
        query = {"from": since, "to": until, "dir": directory, "exclude": patterns}
        params = {name: value for name, value in query.items() if value is not None}
        made = await self._api.call("GET", f"{self._url}/patch", params=params)
        return parse_patch(made, allow_partial=allow_partial)

    async def fork(
        self,
        *,
        name: str = "",
        checkpoint: str | None = None,
        writes: WriteMode | None = None,
        verify: bool = False,
        host: str | None = None,
        key: str | None = None,
        wait: float | None = None,
        files_only: bool = False,
        stopped: bool = False,
        cpus: float | None = None,
        egress: EgressPolicy | None = None,
        isolation: Literal["container", "vm"] | None = None,
    ) -> "AsyncSandbox":
        """Starts a copy of the present state, or of a checkpoint, on `host` or where it fits.

        With `writes="reject"`, the copy changes nothing outside. With `verify`, all files and
        memory of the checkpoint are first read and checked, and damage raises.

        `key` and `wait` are as in `create`. `files_only` leaves the processes out. A `stopped` copy
        waits for `restore`. `cpus`, `egress` and `isolation` replace the parent's settings; another
        isolation needs `files_only`.
        """
        name = name or make_name("fork", key and f"{self.id} {key}")
        fields: Json = {"name": name, "checkpoint": checkpoint}
        wishes: Json = {"writes": writes, "verify": verify, "files_only": files_only}
        wishes |= {"stopped": stopped, "egress": egress, "isolation": isolation}
        wishes["cpu_millis"] = None if cpus is None else round(cpus * 1000)
        fields["key"] = bind_key(key, fields | wishes)
        room = RoomWait(wait)

        async def make_one() -> list[Json]:
            url = f"{self._url}/fork"
            return [await post_demanding(self._api, url, fields, wishes | {"host": host}, room)]

        [fork] = await self._open_forks(name, make_one(), room, key)
        return fork

    async def fork_many(
        self,
        count: int,
        *,
        name: str = "",
        checkpoint: str | None = None,
        writes: WriteMode | None = None,
        verify: bool = False,
        key: str | None = None,
        wait: float | None = None,
        files_only: bool = False,
        names: Sequence[str] = (),
    ) -> "list[AsyncSandbox]":
        """Starts the copies `NAME-1` to `NAME-count` across the hosts: all of them, or none.

        The first copies take the `names` instead. The other options are as in `fork`. A `key` needs
        a `checkpoint`, and keeps the copies of a call that fails for the next call with that key.
        """
        if checkpoint is None:
            if key:
                raise InvalidError("with a key, name the checkpoint, so that all forks share it")
            # Otherwise a retry could make the remaining forks from a newer state.
            with suppress(DeadSandboxError):
                checkpoint = await self.checkpoint()
        name = name or make_name("fork", key and f"{self.id} {key}")
        batch: Json = {"name": name, "count": count, "checkpoint": checkpoint}
        if names:
            batch["names"] = list(names)
        wishes: Json = {"writes": writes, "verify": verify, "files_only": files_only}
        batch["key"] = bind_key(key, batch | wishes)
        room = RoomWait(wait)
        making = make_forks(self._api, self._url, batch, wishes, room, keeps_part=bool(key))
        return await self._open_forks(name, making, room, key)

    async def keep_ready(
        self,
        checkpoint: str,
        *,
        forks: int | None = None,
        rollback: bool | None = None,
        ttl: int | None = None,
        key: str | None = None,
    ) -> ReadyInfo:
        """Restores a checkpoint ahead, so that so many forks, or a rollback, start at once.

        The instances wait for `ttl` seconds, by default 300. `forks=0` and `rollback=False` remove
        them. A host that cannot afford all instances gives its reason in `shortfall`.
        """
        url = f"{self._url}/checkpoints/{quote(checkpoint, safe='')}/ready"
        request = {"forks": forks, "rollback": rollback, "ttl_s": ttl}
        info = await self._api.call(
            "POST", url, json=request, change=Change(key, request, is_harmless=True)
        )
        return ReadyInfo(info["checkpoint"], info["forks"], info["rollback"], info.get("shortfall"))

    async def rollback(
        self,
        checkpoint: str,
        *,
        verify: bool = False,
        files_only: bool = False,
        key: str | None = None,
    ) -> list[WriteInfo]:
        """Takes files and processes back to a checkpoint: an id, or a turn as `@N`.

        Returns the recorded writes to the outside that this cannot undo. With your own `key`, the
        rollback happens once even if your program starts again. The rest is as in `fork`.
        """
        if not isinstance(checkpoint, str):
            raise TypeError(f'name a checkpoint by its id or as "@N", not as {checkpoint!r}')
        fields = {"checkpoint": checkpoint, "key": choose_key(key)}
        wishes = {"verify": verify, "files_only": files_only}
        restored = await post_demanding(self._api, f"{self._url}/rollback", fields, wishes)
        self._api.seen.begin_anew(key)
        return list((await self._note_own_restore(restored, key)).writes_not_undone)

    async def restore(
        self,
        *,
        verify: bool = False,
        checkpoint: str | None = None,
        files_only: bool = False,
        force: bool = False,
        salvage: bool = False,
        key: str | None = None,
    ) -> None:
        """Starts a stopped or killed sandbox from a checkpoint, by default from its newest.

        A running sandbox runs on. With any option it raises instead, unless `force` replaces it.
        `salvage` restores the files that remain of a checkpoint which lacks chunks. The rest is as
        in `rollback`.
        """
        wishes = {"verify": verify, "checkpoint": checkpoint, "files_only": files_only}
        wishes |= {"force": force, "salvage": salvage}
        fields = {"key": choose_key(key)}
        try:
            restored = await post_demanding(self._api, f"{self._url}/restore", fields, wishes)
        except ConflictError:
            if key or any(wishes.values()) or (await self.describe()).needs_restore:
                raise
        else:
            await self._note_own_restore(restored, key)

    async def renew(
        self, *, ttl: int | None = None, on_expiry: OnExpiry | None = None, key: str | None = None
    ) -> None:
        """Begins the time to live anew, and lets this client renew it from now on.

        `ttl` and `on_expiry` replace those of `create`. With a `ttl` of 0, it never expires.
        """
        change = {"ttl_s": ttl, "on_expiry": on_expiry}
        self._renewer.begin(self.id, await self._renewer.renew(self.id, change, self._api, key))

    async def resize(
        self,
        *,
        memory_bytes: int | None = None,
        disk_bytes: int | None = None,
        pids: int | None = None,
        cpus: float | None = None,
        key: str | None = None,
    ) -> SandboxInfo:
        """Raises limits, and keeps the processes. Only `cpus` can also be lowered.

        The services of a group share each new limit in proportion to their present limits.
        """
        limits = {"memory_bytes": memory_bytes, "disk_bytes": disk_bytes, "pids": pids}
        limits["cpu_millis"] = None if cpus is None else round(cpus * 1000)
        info = await self._api.call(
            "POST", f"{self._url}/resize", room=RoomWait(0), json=limits, change=Change(key, limits)
        )
        return parse_sandbox(info)

    async def sleep(self, *, key: str | None = None) -> None:
        """Takes a checkpoint and frees the host. The next call that needs the sandbox wakes it."""
        await self._api.call(
            "POST", f"{self._url}/sleep", change=Change(key, (), is_harmless=True), needs=self.id
        )

    async def stop(self, *, key: str | None = None) -> None:
        """Takes a checkpoint and ends the sandbox, until `restore`."""
        with suppress(DeadSandboxError):
            await self._api.call(
                "POST", f"{self._url}/stop", change=Change(key, (), is_harmless=True), needs=self.id
            )

    async def remove(self, *, keep_checkpoints: bool = False, key: str | None = None) -> None:
        """Ends the sandbox and deletes it. It may be gone already."""
        self._renewer.end(self.id)
        with suppress(NotFoundError):
            query = {"forget": not keep_checkpoints}
            await self._api.call("DELETE", self._url, params=query, change=Change(key, query))
        self._api.owners.forget(self.id)
        self._api.holdups.forget(self.id)

    async def _change_service(self, service: str, action: str, key: str | None) -> ServiceStatus:
        url = f"{self._url}/services/{quote(service, safe='')}/{action}"
        return parse_service(
            await self._api.call("POST", url, change=Change(key, ()), needs=self.id)
        )

    async def _open_forks(
        self, name: str, making: Coroutine[Any, Any, list[Json]], room: RoomWait, key: str | None
    ) -> "list[AsyncSandbox]":
        async def abandon(task: asyncio.Task[list[Json]]) -> None:
            room.give_up()
            made = await task
            # With its key, the caller can still get the forks, and may have got them before.
            if not key:
                await remove_forks(self._api.base, made)

        forks: list[AsyncSandbox] = []
        late: tuple[Incident, ...] = ()
        for made in await self._api.orphans.guard(name, making, abandon):
            info = made["sandbox"]
            self._renewer.begin(info["id"], info.get("lifetime"))
            forks.append(AsyncSandbox(self._api.base, info, renewer=self._renewer))
            restored = forks[-1]._note_restore(made)
            if key:
                late += await self._api.note_key(f"{name} {key}", is_replay=is_replay(restored))
            # An earlier fork lacks the new change of its parent.
            for incident in late:
                await forks[-1]._api.add_to_mask(incident)
        return forks

    async def _note_own_restore(self, fields: Json, key: str | None) -> RestoreInfo:
        restored = self._note_restore(fields)
        if key:
            await self._api.note_key(key, is_replay=is_replay(restored))
        else:
            self._api.seen.note_change_without_key()
        return restored

    def _note_restore(self, fields: Json) -> RestoreInfo:
        self._last_restore = restored = parse_restore(fields)
        self._api.seen.add([*(restored.sandbox.mask or ()), *restored.incidents])
        if restored.processes_lost and not restored.masked:
            message = "sandbox %s has its files, but not its processes: %s"
            logging.getLogger("tidepool").warning(message, self.name, restored.processes_lost)
        return restored


def is_replay(restored: RestoreInfo) -> bool:
    return any(one.kind == "replay" and not one.masked for one in restored.incidents)
