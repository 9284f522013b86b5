"""The blocking client. Its methods are those of the async classes, and any thread may call them.

Programs without an event loop use it as `tidepool.Client`.
"""

from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from .blocking import Wrapper, block, derive, enter, iterate, wait_for
from .client import RETRY_TIME_S, AsyncClient
from .commands import AsyncCommand
from .egress import AsyncEgress
from .files import AsyncFiles
from .incidents import Incident
from .records import FileEvent, RestoreInfo
from .sandbox import AsyncSandbox
from .volumes import AsyncVolume


class Command(Wrapper[AsyncCommand]):
    """A command that runs on without its caller."""

    def __init__(self, inner: AsyncCommand) -> None:
        super().__init__(inner)
        self.key = inner.key
        self.argv = inner.argv

    stream = derive(AsyncCommand.stream, iterate)
    wait = block(AsyncCommand.wait)
    send = block(AsyncCommand.send)
    kill = block(AsyncCommand.kill)


class Files(Wrapper[AsyncFiles]):
    """The files of a running sandbox."""

    read = block(AsyncFiles.read)
    write = block(AsyncFiles.write)
    upload = block(AsyncFiles.upload)
    download = block(AsyncFiles.download)
    upload_dir = block(AsyncFiles.upload_dir)
    download_dir = block(AsyncFiles.download_dir)
    stat = block(AsyncFiles.stat)
    list = block(AsyncFiles.list)
    make_dir = block(AsyncFiles.make_dir)
    move = block(AsyncFiles.move)
    remove = block(AsyncFiles.remove)

    def as_user(self, user: str | None) -> "Files":
        """Returns the same files with the permissions of another user."""
        return Files(self._inner.as_user(user))

    def in_service(self, service: str | None) -> "Files":
        """Returns the files of a service of a group."""
        return Files(self._inner.in_service(service))

    @contextmanager
    def watch(self, path: str, *, recursive: bool = False) -> Iterator[Iterator[FileEvent]]:
        """Gives the changes in a directory from the start of the `with` block on."""
        with enter(self._inner.watch(path, recursive=recursive)) as events:
            yield iterate(events)


class Egress(Wrapper[AsyncEgress]):
    """The rules, the writes and the transaction of a sandbox."""

    get_policy = block(AsyncEgress.get_policy)
    update_policy = block(AsyncEgress.update_policy)
    allow = block(AsyncEgress.allow)
    revoke = block(AsyncEgress.revoke)
    list_writes = block(AsyncEgress.list_writes)
    resolve_writes = block(AsyncEgress.resolve_writes)
    begin = block(AsyncEgress.begin)
    commit = block(AsyncEgress.commit)
    abort = block(AsyncEgress.abort)
    get_transaction = block(AsyncEgress.get_transaction)


class Volume(Wrapper[AsyncVolume]):
    """A directory with a name, which outlives sandboxes."""

    def __init__(self, inner: AsyncVolume) -> None:
        super().__init__(inner)
        self.name = inner.name

    describe = block(AsyncVolume.describe)
    read = block(AsyncVolume.read)
    download = block(AsyncVolume.download)
    write = block(AsyncVolume.write)
    upload = block(AsyncVolume.upload)
    list = block(AsyncVolume.list)
    remove_path = block(AsyncVolume.remove_path)
    remove = block(AsyncVolume.remove)


def wait_for_volume(work: Awaitable[AsyncVolume]) -> Volume:
    return Volume(wait_for(work))


def wait_for_command(work: Awaitable[AsyncCommand]) -> Command:
    return Command(wait_for(work))


def wait_for_commands(work: Awaitable[list[AsyncCommand]]) -> list[Command]:
    return [Command(command) for command in wait_for(work)]


def wait_for_sandbox(work: Awaitable[AsyncSandbox]) -> "Sandbox":
    return Sandbox(wait_for(work))


def wait_for_sandboxes(work: Awaitable[list[AsyncSandbox]]) -> "list[Sandbox]":
    return [Sandbox(sandbox) for sandbox in wait_for(work)]


class Sandbox(Wrapper[AsyncSandbox]):
    """A sandbox on any host. The end of a `with` block removes it."""

    def __init__(self, inner: AsyncSandbox) -> None:
        super().__init__(inner)
        self.id = inner.id
        self.name = inner.name
        self.files = Files(inner.files)
        self.egress = Egress(inner.egress)

    def __repr__(self) -> str:
        return f"<Sandbox {self.name} ({self.id[:8]})>"

    def __enter__(self) -> Self:
        wait_for(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        wait_for(self._inner.__aexit__())

    @property
    def contents_verified(self) -> bool:
        """Whether the last fork, rollback or restore through this object has checked all files."""
        return self._inner.contents_verified

    @property
    def last_restore(self) -> RestoreInfo | None:
        """The outcome of the last fork, rollback or restore through this object."""
        return self._inner.last_restore

    @property
    def incidents(self) -> tuple[Incident, ...]:
        """The sandbox's mask, and the incidents in this object's results since its rollback."""
        return self._inner.incidents

    @property
    def masked(self) -> bool:
        """Whether a machine may have changed its results. A trainer drops such an episode."""
        return self._inner.masked

    describe = block(AsyncSandbox.describe)
    exec = block(AsyncSandbox.exec)
    stream = derive(AsyncSandbox.stream, iterate)
    start = derive(AsyncSandbox.start, wait_for_command)
    follow = block(AsyncSandbox.follow)
    list_commands = derive(AsyncSandbox.list_commands, wait_for_commands)
    read_log = block(AsyncSandbox.read_log)
    follow_log = derive(AsyncSandbox.follow_log, iterate)
    forward_port = derive(AsyncSandbox.forward_port, enter)
    list_services = block(AsyncSandbox.list_services)
    stop_service = block(AsyncSandbox.stop_service)
    start_service = block(AsyncSandbox.start_service)
    checkpoint = block(AsyncSandbox.checkpoint)
    make_patch = block(AsyncSandbox.make_patch)
    keep_ready = block(AsyncSandbox.keep_ready)
    fork = derive(AsyncSandbox.fork, wait_for_sandbox)
    fork_many = derive(AsyncSandbox.fork_many, wait_for_sandboxes)
    rollback = block(AsyncSandbox.rollback)
    restore = block(AsyncSandbox.restore)
    take_over = block(AsyncSandbox.take_over)
    renew = block(AsyncSandbox.renew)
    resize = block(AsyncSandbox.resize)
    sleep = block(AsyncSandbox.sleep)
    stop = block(AsyncSandbox.stop)
    remove = block(AsyncSandbox.remove)


class Client(Wrapper[AsyncClient]):
    """Talks to a host or a cluster. `AsyncClient` describes the arguments."""

    def __init__(
        self,
        hosts: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        identity: str | Path | None = None,
        retry_for: float = RETRY_TIME_S,
        raise_on_mask: bool = False,
    ) -> None:
        super().__init__(
            AsyncClient(
                hosts,
                token=token,
                identity=identity,
                retry_for=retry_for,
                raise_on_mask=raise_on_mask,
            )
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    close = block(AsyncClient.close)
    create = derive(AsyncClient.create, wait_for_sandbox)
    read_compose = block(AsyncClient.read_compose)
    provide_images = block(AsyncClient.provide_images)
    build_image = block(AsyncClient.build_image)
    get = derive(AsyncClient.get, wait_for_sandbox)
    list_sandboxes = block(AsyncClient.list_sandboxes)
    remove_sandboxes = block(AsyncClient.remove_sandboxes)
    import_image = block(AsyncClient.import_image)
    list_images = block(AsyncClient.list_images)
    read_health = block(AsyncClient.read_health)
    list_events = block(AsyncClient.list_events)
    follow_events = derive(AsyncClient.follow_events, iterate)
    pull_image = block(AsyncClient.pull_image)
    upload_image = block(AsyncClient.upload_image)
    get_image = block(AsyncClient.get_image)
    tag_image = block(AsyncClient.tag_image)
    remove_image = block(AsyncClient.remove_image)
    create_volume = derive(AsyncClient.create_volume, wait_for_volume)
    get_volume = derive(AsyncClient.get_volume, wait_for_volume)
    list_volumes = block(AsyncClient.list_volumes)
    set_secret = block(AsyncClient.set_secret)
    list_secrets = block(AsyncClient.list_secrets)
    remove_secret = block(AsyncClient.remove_secret)
