"""The entry point: manages images, and creates and finds sandboxes.

Async programs create an `AsyncClient`. `sync.py` wraps it for blocking ones.
"""

import asyncio
import dataclasses
import logging
from base64 import b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal, Self
from urllib.parse import quote

from .api import Api, Retry, RoomWait, choose_key, read_result
from .build_context import locate_dockerfile
from .builds import build_for_service, build_image
from .changes import REPLAYED_HEADER, Change
from .commands import format_env
from .egress import EgressPolicy, SecretInfo
from .endpoints import find_endpoints
from .errors import InvalidError, MaskedError, NotFoundError, TidepoolError
from .forks import bind_key, make_name
from .handles import SandboxApi
from .monitoring import Event, EventPage, Health, build_query, follow_log, parse_health, parse_page
from .owners import OWNER_HEADER
from .project_copies import build_group
from .projects import Paths, Project, find_compose_files, list_paths, read_project
from .records import ImageInfo, Json, OnExpiry, SandboxInfo, parse_record, parse_sandbox
from .renewals import Renewer
from .sandbox import AsyncSandbox
from .volumes import AsyncVolume, VolumeInfo, format_mounts, locate_volume, parse_volume

RETRY_TIME_S = 120
UPLOAD_PIECE_BYTES = 1 << 20
MAX_TTL_S = (1 << 32) - 1


class FileContent:
    """The bytes of a file, read anew for each try of a request."""

    def __init__(self, path: Path) -> None:
        self._path = path

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self._path.open("rb") as file:
            while piece := await asyncio.to_thread(file.read, UPLOAD_PIECE_BYTES):
                yield piece


def locate_image(name: str) -> str:
    # A name of dots alone would be taken for a relative path.
    return "images/" + quote(name, safe="").replace(".", "%2E")


def format_host_mount(path: str, source: str) -> Json:
    directory = source.removesuffix(":ro")
    return {"source": directory, "target": path, "read_only": directory != source}


class AsyncClient:
    """Talks to a host or a cluster.

    `hosts` are socket paths or HOST:PORT. Default: TIDEPOOL_HOSTS, then TIDEPOOL_SOCKET.
    `token` is that of a team's member. Default: TIDEPOOL_TOKEN.
    `identity` is the directory of a client certificate, in its place. Default: TIDEPOOL_IDENTITY.
    A failed request is repeated on the next host for `retry_for` seconds. If all of `hosts` are
    down, the client goes on with other hosts of their cluster.

    With `raise_on_mask`, each command's result and each read of a file raises `MaskedError` once
    the sandbox is masked.

    Every call that changes something takes a `key`. With your own key, the change happens once
    even if your program starts again.
    """

    def __init__(
        self,
        hosts: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        identity: str | Path | None = None,
        retry_for: float = RETRY_TIME_S,
        raise_on_mask: bool = False,
    ) -> None:
        self._api = Api(find_endpoints(hosts, identity, token), retry_for, raise_on_mask)
        self._renewer = Renewer(self._api)

    def __getstate__(self) -> Api:
        return self._api

    def __setstate__(self, api: Api) -> None:
        # With connections of its own, its end disturbs no other handle.
        self._api = api.copy()
        self._renewer = Renewer(self._api)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Sandboxes run on, until their time to live ends."""
        await self._api.orphans.close()
        await self._renewer.close()
        await self._api.hosts.close()

    async def create(
        self,
        image: str | Project,
        *,
        name: str = "",
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        user: str | None = None,
        network: bool = False,
        memory_bytes: int | None = None,
        disk_bytes: int | None = None,
        pids: int | None = None,
        cpus: float | None = None,
        ignore: Sequence[str] = (),
        durability: Literal["committed", "journaled"] = "committed",
        skip_untouched_servers: bool = False,
        run_entrypoint: bool = False,
        needs: Sequence[str] = (),
        egress: EgressPolicy | None = None,
        sleep_after: int | None = None,
        isolation: Literal["container", "vm"] | None = None,
        host: str | None = None,
        wait: int | None = None,
        ttl: int | None = None,
        on_expiry: OnExpiry = "sleep",
        labels: Mapping[str, str] | None = None,
        volumes: Mapping[str, str] | None = None,
        image_mounts: Mapping[str, str] | None = None,
        key: str | None = None,
        require_processes: bool = False,
        if_unrestorable: Literal["files", "older", "wait"] | None = None,
        private_networks: bool = False,
        nested_namespaces: bool = False,
        mounts: Mapping[str, str] | None = None,
        agent: str | None = None,
        model_urls: Mapping[str, str] | None = None,
        model_at: Sequence[str] = (),
        shm_bytes: int | None = None,
        tmpfs: Mapping[str, int | None] | None = None,
        ulimits: Mapping[str, tuple[int, int]] | None = None,
        extra_hosts: Mapping[str, str] | None = None,
        own_size: bool | None = None,
    ) -> AsyncSandbox:
        """Starts a sandbox. `cwd`, `env` and `user` are the defaults of its commands.

        An unknown image is pulled if its name has a tag, a digest or a slash. `run_entrypoint`
        starts the image's entrypoint and command in the background.

        A project from `read_compose` makes a group, and the call returns once its services are
        ready. `cwd`, `env` and `user` then apply to the default service.

        Makes `cwd` if the image lacks it. `network` allows connections to public addresses.
        Changes of paths that match `ignore`, in gitignore syntax, alone need no checkpoint.
        It runs only on hosts that have the features in `needs`.
        `egress` gives it a network with rules, secrets or a ledger of writes.
        After `sleep_after` idle seconds it sleeps until its next call; 0 for never.
        With `isolation="vm"`, it is a microVM with its own kernel.

        It starts on a host with free memory, or on `host`. If there is none, the call is repeated
        like any other, or waits for `wait` seconds. The error then has the reason `no_room`.

        With a `ttl` in seconds, this client renews the sandbox until it is closed. So long after
        the last renewal, the sandbox sleeps, or is deleted if `on_expiry` is "remove". Forks
        inherit both, and the `labels`.

        `volumes` has the name of a volume for each path. The sandbox is the volume's only writer,
        unless the name ends in `:ro`. `image_mounts` has an image for each path, read-only.

        With the durability `journaled`, a result returns before its checkpoint. If the host dies
        in between, the command runs again, and the next result has `diverged` if that went
        differently.

        With `skip_untouched_servers`, a turn that cannot have touched the background processes
        keeps their last dump. A restore may then take back up to 30 s of their unseen work.

        With your own `key`, the same call returns the same sandbox, also after your program has
        started again. Without a key, a call that is cancelled removes its sandbox.

        With `require_processes`, a turn fails if its processes cannot be saved. `if_unrestorable`
        tells how a failover goes on if no host can restore the processes: with the files alone,
        from an older checkpoint, or not until a host can.

        `model_at` names model servers as HOST or HOST:PORT. The sandbox can reach them, even at
        private addresses, and each step that an agent inside sends there ends a turn.

        `shm_bytes` is the size of `/dev/shm`. `tmpfs` has the size of a directory in memory for
        each path, or None. `ulimits` has a soft and a hard limit for names such as "nofile", with
        -1 for no limit. `extra_hosts` has an address for each further name of `/etc/hosts`.

        With `own_size`, which needs `cpus`, programs count the sandbox's CPUs and memory, and not
        the host's. The default is that of the team or the host.

        `mounts` has a directory of the host for each path, read-only if it ends in `:ro`.
        `private_networks`, `nested_namespaces`, `agent` and `model_urls` are the options of
        `tidepool sandbox create` with these names.
        """
        request: dict[str, object] = {
            "image": image,
            "name": name or make_name("sandbox", key),
            "cwd": cwd,
            "env": format_env(env),
            "user": user,
            "network": network,
            "memory_bytes": memory_bytes,
            "disk_bytes": disk_bytes,
            "pids": pids,
            "ignore": list(ignore),
        }
        if isinstance(image, Project):
            project = await self.provide_images(image)
            request |= {"image": "", "group": await build_group(self._api, project)}
        if cpus is not None:
            request["cpu_millis"] = round(cpus * 1000)
        if durability != "committed":
            request["durability"] = durability
        if skip_untouched_servers:
            request["skip_untouched_servers"] = True
        if run_entrypoint:
            request["run_entrypoint"] = True
        if needs:
            request["needs"] = list(needs)
        if egress is not None:
            request["egress"] = dict(egress)
        if sleep_after is not None:
            request["sleep_after_s"] = sleep_after
        if isolation is not None:
            request["isolation"] = isolation
        if own_size is not None:
            request["own_size"] = own_size
        if ttl:
            if not isinstance(ttl, int) or not 0 < ttl <= MAX_TTL_S:
                raise InvalidError(f"ttl={ttl!r}: choose whole seconds from 1 to {MAX_TTL_S}")
            request["ttl_s"] = ttl
        if on_expiry != "sleep":
            request["on_expiry"] = on_expiry
        if labels:
            request["labels"] = dict(labels)
        if volumes:
            request["volumes"] = format_mounts(volumes)
        if image_mounts:
            request["image_mounts"] = [{"path": p, "image": i} for p, i in image_mounts.items()]
        if mounts:
            request["mounts"] = [format_host_mount(*mount) for mount in mounts.items()]
        further = {
            "require_processes": require_processes,
            "if_unrestorable": if_unrestorable,
            "private_networks": private_networks,
            "nested_namespaces": nested_namespaces,
            "agent": agent,
            "model_urls": dict(model_urls or {}),
            "shm_bytes": shm_bytes,
            "tmpfs": [{"target": path, "size_bytes": size} for path, size in (tmpfs or {}).items()],
            "ulimits": {name: {"soft": s, "hard": h} for name, (s, h) in (ulimits or {}).items()},
            "extra_hosts": dict(extra_hosts or {}),
            "model_at": [model_at] if isinstance(model_at, str) else list(model_at),
        }
        request |= {option: value for option, value in further.items() if value}
        request["key"] = bind_key(key, request)
        if host is not None:
            request["host"] = host
        return await self._create_or_abandon(request, wait, has_key=bool(key))

    async def _create_or_abandon(
        self, request: Json, wait: int | None, *, has_key: bool
    ) -> AsyncSandbox:
        # The host itself waits for `wait` seconds.
        room = RoomWait(None if wait is None else 0)

        async def abandon(task: asyncio.Task[AsyncSandbox]) -> None:
            room.give_up()
            # Only the end of the connection ends a host's wait. The key then finds what it made.
            if wait and task.cancel():
                if has_key:
                    return
                task = asyncio.create_task(self._start_sandbox(request, room, has_key))
            sandbox = await task
            self._renewer.end(sandbox.id)
            if not has_key:
                await sandbox.remove()

        waiting = request | {"wait_s": wait} if wait else request
        starting = self._start_sandbox(waiting, room, has_key)
        return await self._api.orphans.guard(request["name"], starting, abandon)

    async def _start_sandbox(self, request: Json, room: RoomWait, has_key: bool) -> AsyncSandbox:
        info = await self._api.call("POST", "sandboxes", room=room, json=request)
        for warning in info.get("warnings", []):
            logging.getLogger("tidepool").warning("%s", warning)
        self._renewer.begin(info["id"], info.get("lifetime"))
        sandbox = AsyncSandbox(self._api, info, renewer=self._renewer)
        try:
            if cwd := request["cwd"]:
                # The caller needs the handle of a masked sandbox, to remove that sandbox.
                with suppress(MaskedError):
                    await sandbox.exec(["mkdir", "-p", cwd], cwd="/", user="0", key=request["key"])
        except BaseException as error:
            self._renewer.end(sandbox.id)
            if isinstance(error, TidepoolError) and not has_key:
                with suppress(TidepoolError):
                    await sandbox.remove()
            raise
        return sandbox

    async def read_compose(
        self,
        files: Paths,
        *,
        profiles: Sequence[str] = (),
        env_files: Paths | None = None,
        variables: Mapping[str, str] | None = None,
        directory: str | Path | None = None,
        texts: Mapping[Path, str] | None = None,
    ) -> Project:
        """Reads a Compose project as Docker Compose does, for `create`. Logs its warnings.

        Later `files` override earlier ones, and a directory stands for its Compose files.
        `env_files` replace `.env`, and `variables` replace the environment of this process.
        Relative paths begin in `directory`, by default that of the first file. `texts` stand in
        for the files at their paths. A faulty or unsupported project raises `InvalidError`.
        """
        request = {
            "files": [str(file) for path in list_paths(files) for file in find_compose_files(path)],
            "directory": None if directory is None else str(Path(directory).absolute()),
            "env_files": None if env_files is None else list(map(str, list_paths(env_files))),
            "profiles": list(profiles),
        }
        return await read_project(self._api, request, variables, texts or {})

    async def provide_images(
        self, project: Project, *, on_log: Callable[[str], object] | None = None
    ) -> Project:
        """Builds or pulls the images of a project. `on_log` gets the steps and their output.

        `create` does this too, unless it gets the result. So call it once for many sandboxes.
        """
        provided = dict(project.provided)
        for image in project.images:
            if provided.keys() >= set(image["services"]):
                continue
            if on_log:
                on_log(f"providing the image of {', '.join(image['services'])}\n")
            if image["build"]:
                info = await build_for_service(self._api, image["build"], on_log)
            elif image["pull"] == "never":
                info = await self.get_image(image["name"])
            else:
                options = {"platform": image["platform"], "if_missing": image["pull"] == "missing"}
                info = await self.pull_image(image["name"], **options)
            provided = dict.fromkeys(image["services"], info.name) | provided
        return dataclasses.replace(project, provided=provided)

    async def build_image(
        self,
        name: str,
        context: str | Path,
        *,
        dockerfile: str | Path | None = None,
        args: Mapping[str, str] | None = None,
        secrets: Mapping[str, str | bytes] | None = None,
        logins: Mapping[str, tuple[str, str]] | None = None,
        target: str | None = None,
        cache: bool = True,
        pull: bool = False,
        network: bool = False,
        memory_bytes: int | None = None,
        disk_bytes: int | None = None,
        on_log: Callable[[str], object] | None = None,
        key: str | None = None,
    ) -> ImageInfo:
        """Builds a Dockerfile, by default that of the local directory `context`.

        Replaces an image with this name. `network` allows commands to connect to public addresses.
        `on_log` gets the steps and their output. A command that fails raises `BuildError`.

        `secrets` has the values for `RUN --mount=type=secret`, by id. `logins` has a user and a
        password for each private registry, such as `ghcr.io`.
        """
        request = {
            "name": name,
            "args": dict(args or {}),
            "secrets": {
                id: b64encode(value.encode() if isinstance(value, str) else value).decode()
                for id, value in (secrets or {}).items()
            },
            "logins": {
                registry: {"username": user, "password": password}
                for registry, (user, password) in (logins or {}).items()
            },
            "target": target,
            "fresh_from": None if cache else 0,
            "pull": pull,
            "network": network,
            "memory_bytes": memory_bytes,
            "disk_bytes": disk_bytes,
        }
        dockerfile = Path(dockerfile or locate_dockerfile(Path(context)))
        return await build_image(self._api, request, Path(context), dockerfile, on_log, key)

    async def get(self, name: str) -> AsyncSandbox:
        """Finds a sandbox by its name or id. This client renews it only after its `renew`."""
        info = await self._api.call("GET", f"sandboxes/{quote(name, safe='')}")
        return AsyncSandbox(self._api, info, renewer=self._renewer)

    async def list_sandboxes(self, *, labels: Mapping[str, str] | None = None) -> list[SandboxInfo]:
        """Lists the sandboxes of all hosts, or those that have all `labels`, oldest first."""
        return [parse_sandbox(info) for info in await self._list_sandboxes(labels or {})]

    async def _list_sandboxes(
        self, labels: Mapping[str, str], key: str | None = None
    ) -> list[Json]:
        query = [("label", f"{name}={value}") for name, value in labels.items()]
        wanted = {(name, str(value)) for name, value in labels.items()}
        # At the plain route, a host of 0.8 ignores labels, and would record all under the key.
        route = "strict/sandboxes" if query else "sandboxes"
        retry, change = Retry(self._api, ""), Change(key, sorted(query))
        while True:
            async with retry, self._api.open("GET", route, params=query, change=change) as response:
                listed: list[Json] = await read_result(response)
                # A replay has only the ids and names that the first call has found.
                if response.headers.get(REPLAYED_HEADER) == "true":
                    return listed
                return [one for one in listed if wanted <= one.get("labels", {}).items()]

    async def remove_sandboxes(
        self, *, labels: Mapping[str, str], keep_checkpoints: bool = False, key: str | None = None
    ) -> list[SandboxInfo]:
        """Ends and deletes the sandboxes that have all `labels`. Returns them as they were.

        A call with a used `key` removes only the sandboxes that the first call has found, and
        returns only their ids and names. If another client has taken one of them over from this
        client, it raises `ConflictError` and removes none.
        """
        if not labels:
            raise InvalidError("give at least one label; without any, all sandboxes would match")
        found, owners = await self._list_sandboxes(labels, key), self._api.owners
        owners.check_labels(labels, found)
        chosen = [parse_sandbox(info) for info in found]
        for info in chosen:
            self._renewer.end(info.id)
            # A deletion cannot come twice.
            change = Change(key if keep_checkpoints else None, ())
            # The event of the removal must have what only this client knows.
            handle = SandboxApi(self._api, info.id)
            handle.owner = owners.list_headers(info.id).get(OWNER_HEADER, handle.owner)
            await handle.tell_lost_command()
            with suppress(NotFoundError):
                url, query = f"sandboxes/{info.id}", {"forget": not keep_checkpoints}
                headers = owners.list_headers(info.id) | self._api.holdups.list_headers(info.id)
                await self._api.call("DELETE", url, params=query, headers=headers, change=change)
            owners.forget(info.id)
            self._api.holdups.forget(info.id)
        return chosen

    async def create_volume(self, name: str, *, key: str | None = None) -> AsyncVolume:
        """Creates an empty volume. A name that is taken raises `ConflictError`."""
        info = await self._api.call(
            "POST", locate_volume(name), json={"key": choose_key(key)}, change=Change(key, ())
        )
        return AsyncVolume(self._api, info["name"])

    async def get_volume(self, name: str) -> AsyncVolume:
        info = await self._api.call("GET", locate_volume(name))
        return AsyncVolume(self._api, info["name"])

    async def list_volumes(self) -> list[VolumeInfo]:
        return [parse_volume(info) for info in await self._api.call("GET", "volumes")]

    async def set_secret(
        self, name: str, value: str, *, hosts: list[str], key: str | None = None
    ) -> SecretInfo:
        """Stores or replaces a secret, which only `hosts` get, and no sandbox sees."""
        request = {"value": value, "hosts": hosts}
        info = await self._api.call(
            "POST", f"secrets/{quote(name, safe='')}", json=request, change=Change(key, request)
        )
        return parse_record(SecretInfo, info)

    async def list_secrets(self) -> list[SecretInfo]:
        return [parse_record(SecretInfo, info) for info in await self._api.call("GET", "secrets")]

    async def remove_secret(self, name: str, *, key: str | None = None) -> None:
        await self._api.call("DELETE", f"secrets/{quote(name, safe='')}", change=Change(key, ()))

    async def pull_image(
        self,
        name: str,
        *,
        platform: str | None = None,
        if_missing: bool = False,
        login: tuple[str, str] | None = None,
        key: str | None = None,
    ) -> ImageInfo:
        """Pulls an image from its registry; with `if_missing`, only if the cluster lacks the name.

        `login` is a user name with a password or an access token. Default: the host's account.
        """
        credentials = {"username": login[0], "password": login[1]} if login else None
        request = {"platform": platform, "if_missing": if_missing, "credentials": credentials}
        info = await self._api.call(
            "POST", f"{locate_image(name)}/pull", json=request, change=Change(key, platform or "")
        )
        return parse_record(ImageInfo, info)

    async def import_image(
        self,
        name: str,
        source: str | Path,
        *,
        replace: bool = False,
        select: str | None = None,
        platform: str | None = None,
        key: str | None = None,
    ) -> ImageInfo:
        """Imports a root, an OCI layout or the output of `docker save` from a path on the host.

        `replace` moves a name that is taken. `select` is a tag in a source with several images.
        """
        request = {
            "name": name,
            "source": str(Path(source).absolute()),
            "replace": replace,
            "select": select,
            "platform": platform,
        }
        info = await self._api.call("POST", "images", json=request, change=Change(key, request))
        return parse_record(ImageInfo, info)

    async def upload_image(
        self,
        name: str,
        archive: str | Path,
        *,
        replace: bool = False,
        select: str | None = None,
        platform: str | None = None,
        key: str | None = None,
    ) -> ImageInfo:
        """Like `import_image`, for a tar on this machine."""
        options = {"replace": replace, "select": select, "platform": platform}
        query = {option: value for option, value in options.items() if value}
        change = Change(key, [query, Path(archive).stat().st_size])
        content = FileContent(Path(archive).resolve(strict=True))
        info = await self._api.call(
            "PUT", locate_image(name), params=query, content=content, change=change
        )
        return parse_record(ImageInfo, info)

    async def get_image(self, name: str) -> ImageInfo:
        """Finds an image. It never pulls one."""
        return parse_record(ImageInfo, await self._api.call("GET", locate_image(name)))

    async def tag_image(self, image: str, name: str, *, key: str | None = None) -> ImageInfo:
        """Gives an image a further name. If another image has that name, it moves."""
        info = await self._api.call(
            "POST", f"{locate_image(image)}/tag", json={"name": name}, change=Change(key, name)
        )
        return parse_record(ImageInfo, info)

    async def remove_image(self, name: str, *, key: str | None = None) -> None:
        """Removes the name of an image. Sandboxes keep the image that they have."""
        await self._api.call("DELETE", locate_image(name), change=Change(key, ()))

    async def list_images(self) -> list[ImageInfo]:
        """Lists the images."""
        return [parse_record(ImageInfo, info) for info in await self._api.call("GET", "images")]

    async def read_health(self) -> Health:
        """Lists the conditions of the cluster, the critical ones first."""
        return parse_health(await self._api.call("GET", "health"))

    async def list_events(
        self,
        *,
        after: int | None = None,
        before: int | None = None,
        limit: int = 100,
        sandbox: str | None = None,
        kind: str | None = None,
        label: str | None = None,
    ) -> EventPage:
        """Lists the newest events, or those that follow the number `after`.

        `sandbox` is a name or an id. `kind` is a kind of events, or the group before its dot.
        `label` is `KEY=VALUE`.
        """
        query = build_query(
            after=after, before=before, limit=limit, sandbox=sandbox, kind=kind, label=label
        )
        return parse_page(await self._api.call("GET", "events", params=query))

    def follow_events(
        self,
        *,
        after: int | None = None,
        sandbox: str | None = None,
        kind: str | None = None,
        label: str | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Yields the events that follow the number `after`, or those from the first read on.

        It never ends, and goes on through the loss of a host without a gap.
        """
        return follow_log(self._api, after, build_query(sandbox=sandbox, kind=kind, label=label))
