"""A sandbox provider for inspect_ai, and hooks that give a resumed sample its processes back."""

import errno
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from inspect_ai.solver import TaskState
from inspect_ai.util import (
    ComposeConfig,
    ExecResult,
    OutputLimitExceededError,
    ResumeReport,
    SandboxEnvironment,
    SandboxEnvironmentConfigType,
    SandboxTimeoutError,
    SandboxUnavailableError,
    is_dockerfile,
    sandbox,
    sandboxenv,
    store,
)
from inspect_ai.util import SandboxEnvironmentLimits as Limits
from pydantic import BaseModel

from .. import AsyncClient, AsyncSandbox, InvalidError, MaskedError, UnavailableError
from ..forks import make_name
from ..incidents import parse_incidents
from ..records import Json
from . import CANNOT_START, TTL_S, adopt_sandbox, describe_incidents
from .compose import (
    Service,
    convert_project,
    describe_document,
    find_obstacle,
    read_now,
    read_service,
)
from .masks import Incidents, MaskKeeper
from .service import ServiceImages, start_service
from .turns import Durability, ModelServers, read_turn_options, read_variable

NAME_PREFIX = "inspect"
STORE_KEY = "tidepool:checkpoint"
COMPOSE_FILES = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"]

_images_by_task: dict[str, ServiceImages] = {}


def skips_untouched_servers() -> bool:
    return bool(read_turn_options().get("skip_untouched_servers"))


class TidepoolConfig(BaseModel, frozen=True, extra="forbid"):
    """Arguments of `AsyncClient.create`, and `raise_on_mask`."""

    image: str
    cwd: str | None = None
    user: str | None = None
    network: bool = False
    skip_untouched_servers: bool = False
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    durability: Durability = "committed"
    agent: str | None = None
    model_at: ModelServers = ()
    raise_on_mask: bool = False
    """A masked sample fails with `MaskedError`. TIDEPOOL_RAISE_ON_MASK sets it for all tasks."""


class StoreEntry:
    """The store of a sample reaches its scorer and its log."""

    def load(self) -> Incidents:
        return parse_incidents(store().get("tidepool") or {})

    def save(self, incidents: Incidents) -> None:
        store().set("tidepool", describe_incidents(incidents))


def make_mask_keeper(config: SandboxEnvironmentConfigType | None) -> MaskKeeper:
    is_configured = isinstance(config, TidepoolConfig) and config.raise_on_mask
    raises = read_variable("raise_on_mask", bool) or is_configured
    return MaskKeeper(StoreEntry(), MaskedError if raises else None)


def describe_config(config: str | ComposeConfig, metadata: dict[str, str]) -> Json:
    """Returns the arguments of `read_compose`."""
    if isinstance(config, ComposeConfig):
        document = config.model_dump(mode="json", by_alias=True, exclude_none=True)
        return describe_document(document, Path.cwd()) | {"env_files": []}
    variables = dict(os.environ)
    for key, value in metadata.items():
        variables[f"SAMPLE_METADATA_{key.replace(' ', '_').upper()}"] = str(value)
    return {"files": config, "variables": variables}


def describe_dockerfile(config: str | ComposeConfig) -> Service | None:
    """For a Dockerfile, returns the same settings as in inspect_ai's Docker sandbox."""
    if not isinstance(config, str) or not is_dockerfile((path := Path(config).absolute()).name):
        return None
    return Service(
        name="default",
        image=None,
        pull={},
        build={"context": path.parent, "dockerfile": path, "network": True},
        create={"network": False},
        entrypoint=None,
        command=["tail", "-f", "/dev/null"],
        has_stdin=False,
        hosts=[],
        healthcheck=None,
        ignored=[],
        image_check={},
    )


def read_env_file(path: Path) -> dict[str, str]:
    """Returns the variables that a service would get from this `env_file`."""
    document = {"services": {"a": {"image": "none", "env_file": path.name.replace("$", "$$")}}}
    return dict(read_service(document, path.absolute().parent, os.environ).create["env"])


def load_service(config: str | ComposeConfig, metadata: dict[str, str]) -> Service:
    """Reads a configuration that is one plain service, and blocks."""
    if service := describe_dockerfile(config):
        return service
    return convert_project(read_now(describe_config(config, metadata)))


async def start_config(
    client: AsyncClient,
    config: str | ComposeConfig,
    metadata: dict[str, str],
    images: ServiceImages,
) -> tuple[AsyncSandbox, dict[str, str | None]]:
    """Returns the sandbox, and the service of each environment. The default comes first."""
    name = make_name(NAME_PREFIX)
    if not (service := describe_dockerfile(config)):
        try:
            project = await client.read_compose(**describe_config(config, metadata))
        except InvalidError as error:
            raise ValueError(str(error)) from None
        if find_obstacle(project):
            project = await images.provide_images(client, project)
            network = project.wants_network
            options = read_turn_options()
            options.pop("skip_untouched_servers", None)  # A group always dumps.
            group = await client.create(project, name=name, network=network, ttl=TTL_S, **options)
            return group, {member: member for member in project.services}
        service = convert_project(project)
    image = await images.provide_image(client, service)
    service.create.update(read_turn_options())
    return await start_service(client, service, image, name), {service.name: None}


@sandboxenv(name="tidepool")
class TidepoolEnvironment(SandboxEnvironment):
    def __init__(
        self, client: AsyncClient, sandbox: AsyncSandbox, service: str | None = None
    ) -> None:
        super().__init__()
        self.client = client
        self.sandbox = sandbox
        self.service = service
        self.is_resumable = False
        # All environments of the sample. They share the client and the sandbox.
        self.siblings = [self]
        self._mask = make_mask_keeper(None)

    @classmethod
    def config_deserialize(cls, config: dict[str, Any]) -> TidepoolConfig:
        return TidepoolConfig(**config)

    @classmethod
    def config_files(cls) -> list[str]:
        return [*COMPOSE_FILES, "Dockerfile"]

    @classmethod
    async def task_cleanup(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, cleanup: bool
    ) -> None:
        # The files may change before the next evaluation of this process.
        _images_by_task.clear()

    @classmethod
    async def sample_init(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, metadata: dict[str, str]
    ) -> dict[str, SandboxEnvironment]:
        if not isinstance(config, TidepoolConfig) and (image := os.getenv("TIDEPOOL_IMAGE")):
            config = TidepoolConfig(image=image, **read_turn_options())
        if not isinstance(config, TidepoolConfig | ComposeConfig | str):
            raise ValueError(
                f"{task_name} has the sandbox configuration {config!r}; "
                "pass a Dockerfile, a Compose file or a TidepoolConfig, or set TIDEPOOL_IMAGE"
            )
        mask = make_mask_keeper(config)
        client = AsyncClient()
        services: dict[str, str | None] = {"default": None}
        try:
            if isinstance(config, TidepoolConfig):
                settings = config.model_dump(exclude={"raise_on_mask"})
                created = await client.create(name=make_name(NAME_PREFIX), ttl=TTL_S, **settings)
            else:
                images = _images_by_task.setdefault(task_name, ServiceImages())
                created, services = await start_config(client, config, metadata, images)
            environments = {key: cls(client, created, member) for key, member in services.items()}
            for environment in environments.values():
                environment.siblings, environment._mask = list(environments.values()), mask
            return dict(environments)
        except BaseException:
            await client.close()
            raise

    @classmethod
    async def sample_cleanup(
        cls,
        task_name: str,
        config: SandboxEnvironmentConfigType | None,
        environments: dict[str, SandboxEnvironment],
        interrupted: bool,
    ) -> None:
        environment = next(iter(environments.values())).as_type(cls)
        async with environment.client:
            try:
                await environment._mask.look(environment.sandbox, may_raise=not interrupted)
            finally:
                # A provider is not told whether the sample failed and will be resumed.
                await environment.sandbox.remove(keep_checkpoints=environment.is_resumable)

    @classmethod
    async def cli_cleanup(cls, id: str | None) -> None:
        """Deletes one sandbox, or all ended ones. Running ones may belong to other people."""
        async with AsyncClient() as client:
            if id:
                return await (await client.get(id)).remove()
            for info in await client.list_sandboxes():
                if info.name.startswith(f"{NAME_PREFIX}-") and info.needs_restore:
                    ended = await client.get(info.id)
                    # The list also shows a sandbox as dead while its host does not answer.
                    if (await ended.describe()).needs_restore:
                        await ended.remove()

    @asynccontextmanager
    async def _watch(self) -> AsyncIterator[None]:
        async with self._mask.watch(self.sandbox, replaces_cancel=True):
            with report_unavailable():
                yield

    async def exec(
        self,
        cmd: list[str],
        input: str | bytes | None = None,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        timeout: int | None = None,
        timeout_retry: bool = True,
        concurrency: bool = True,
    ) -> ExecResult[str]:
        if any("\0" in word for word in cmd):
            # inspect_ai knows this error by its text, and tells the model.
            raise ValueError("embedded null byte")
        limit = Limits.MAX_EXEC_OUTPUT_SIZE
        try:
            async with self._watch():
                result = await self.sandbox.exec(
                    cmd,
                    input=input,
                    cwd=cwd,
                    env=env,
                    user=user,
                    timeout=timeout,
                    max_output=limit,
                    service=self.service,
                )
        except InvalidError as error:
            return ExecResult(False, CANNOT_START, "", str(error))
        if result.timed_out:
            message = f"the command timed out after {timeout} seconds"
            raise SandboxTimeoutError(message, result.text + result.error_text, reason="command")
        if result.code == 126 and result.stderr.startswith(b"tidepool: "):
            raise PermissionError(errno.EACCES, result.error_text.strip(), cmd[0])
        return ExecResult(result.code == 0, result.code, result.text, result.error_text)

    async def write_file(
        self, file: str, contents: str | bytes, *, user: str | None = None
    ) -> None:
        files = self.sandbox.files.in_service(self.service).as_user(user)
        with name_file_in_errors(file):
            async with self._watch():
                await files.write(file, contents)

    async def read_file(self, file: str, text: bool = True, *, user: str | None = None) -> Any:
        files = self.sandbox.files.in_service(self.service).as_user(user)
        try:
            with name_file_in_errors(file):
                async with self._watch():
                    content = await files.read(file, max_bytes=Limits.MAX_READ_FILE_SIZE)
        except OSError as error:
            if error.errno == errno.EFBIG:
                raise OutputLimitExceededError(Limits.MAX_READ_FILE_SIZE_STR, None) from None
            raise
        return content.decode() if text else content


@contextmanager
def name_file_in_errors(file: str) -> Iterator[None]:
    """inspect_ai words an error for the model from these fields, which its Docker sandbox sets."""
    try:
        yield
    except (FileNotFoundError, IsADirectoryError, PermissionError) as error:
        code = error.errno or 0
        raise OSError(code, f"{os.strerror(code)}.", file) from error


@contextmanager
def report_unavailable() -> Iterator[None]:
    try:
        yield
    except UnavailableError as error:
        raise SandboxUnavailableError(str(error)) from error


async def checkpoint_sandbox(state: TaskState) -> None:
    """For `Task(on_checkpoint=...)`: notes a checkpoint of the sandbox in the sample's store."""
    environment = sandbox().as_type(TidepoolEnvironment)
    async with environment._mask.watch(environment.sandbox, replaces_cancel=True):
        checkpoint = await environment.sandbox.checkpoint()
    state.store.set(STORE_KEY, {"sandbox": environment.sandbox.id, "checkpoint": checkpoint})
    for sibling in environment.siblings:
        sibling.is_resumable = True


async def resume_sandbox(state: TaskState, attempt: str) -> ResumeReport:
    """For `Task(on_resume=...)`: replaces the new sandbox by the old one at its checkpoint."""
    if (saved := state.store.get(STORE_KEY)) is None:
        raise ValueError(
            "the sample has no sandbox to resume; set on_checkpoint=checkpoint_sandbox"
        )
    environment = sandbox().as_type(TidepoolEnvironment)
    resumed = await environment.client.get(saved["sandbox"])
    await adopt_sandbox(resumed)
    await resumed.rollback(saved["checkpoint"])
    unused = environment.sandbox
    for sibling in environment.siblings:
        sibling.sandbox, sibling.is_resumable = resumed, True
    await unused.remove()
    environment._mask.record(resumed)
    return ResumeReport(transparent=True, data=saved)
