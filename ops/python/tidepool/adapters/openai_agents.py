"""A sandbox client for the OpenAI Agents SDK, for `SandboxRunConfig(client=..., options=...)`."""

import io
import uuid
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agents.sandbox import Manifest, errors
from agents.sandbox.session import BaseSandboxSession, SandboxSession, SandboxSessionState
from agents.sandbox.session.pty_types import (
    PtyExecUpdate,
    clamp_pty_yield_time_ms,
    resolve_pty_write_yield_time_ms,
)
from agents.sandbox.session.sandbox_client import BaseSandboxClient, BaseSandboxClientOptions
from agents.sandbox.session.tar_workspace import shell_tar_exclude_args
from agents.sandbox.snapshot import SnapshotBase, SnapshotSpec, resolve_snapshot
from agents.sandbox.types import ExecResult, ExposedPortEndpoint, User
from agents.sandbox.util.tar_utils import validate_tar_bytes

from .. import AsyncClient, AsyncFiles, AsyncSandbox, Incident, MaskedError, NotFoundError
from ..forks import make_name
from . import MAX_OUTPUT_BYTES, TTL_S, adopt_sandbox
from .masks import Incidents, MaskKeeper
from .openai_terminals import Terminal, Terminals
from .turns import Durability, ModelServers, select_turn_options


class TidepoolOptions(BaseSandboxClientOptions):
    type: Literal["tidepool"] = "tidepool"
    image: str
    network: bool = False
    exposed_ports: tuple[int, ...] = ()
    keep: bool = False
    """Keeps the stopped sandbox after a run, so that a resumed run gets its processes back."""
    skip_untouched_servers: bool = False
    durability: Durability = "committed"
    agent: str | None = None
    model_at: ModelServers = ()
    raise_on_mask: bool = False
    """Each call in a masked session raises `MaskedError`, which ends the run."""


class TidepoolState(SandboxSessionState):
    type: Literal["tidepool"] = "tidepool"
    sandbox_id: str
    options: TidepoolOptions
    masked: bool = False
    """The machine may have changed a result of this session."""
    incidents: tuple[Incident, ...] = ()


@dataclass(frozen=True)
class StateRecord:
    session: "TidepoolSession"

    def load(self) -> Incidents:
        return self.session.state.incidents

    def save(self, incidents: Incidents) -> None:
        self.session.state.incidents = incidents
        self.session.state.masked = any(incident.masked for incident in incidents)


def name_user(user: str | User | None) -> str | None:
    return user.name if isinstance(user, User) else user


class TidepoolSession(BaseSandboxSession):
    state: TidepoolState

    def __init__(self, state: TidepoolState, sandbox: AsyncSandbox, *, is_resumed: bool) -> None:
        self.state = state
        self.sandbox = sandbox
        self._forwarders = AsyncExitStack()
        self._terminals = Terminals()
        error = MaskedError if state.options.raise_on_mask else None
        self._mask = MaskKeeper(StateRecord(self), error)
        self._has_final_mask = False
        self._set_start_state_preserved(is_resumed)

    async def running(self) -> bool:
        try:
            return (
                self.state.workspace_root_ready
                and not (await self.sandbox.describe()).needs_restore
            )
        except NotFoundError:
            return False

    async def read(self, path: Path, *, user: str | User | None = None) -> io.IOBase:
        checked = await self._validate_path_access(path)
        try:
            async with self._mask.watch(self.sandbox):
                return io.BytesIO(await self._get_files(user).read(str(checked)))
        except FileNotFoundError as error:
            raise errors.WorkspaceReadNotFoundError(path=path, cause=error) from error
        except OSError as error:
            raise errors.WorkspaceArchiveReadError(path=path, cause=error) from error

    async def write(self, path: Path, data: io.IOBase, *, user: str | User | None = None) -> None:
        checked = await self._validate_path_access(path, for_write=True)
        try:
            async with self._mask.watch(self.sandbox):
                await self._get_files(user).write(str(checked), data.read())
        except OSError as error:
            raise errors.WorkspaceArchiveWriteError(path=path, cause=error) from error

    async def persist_workspace(self) -> io.IOBase:
        excludes = " ".join(shell_tar_exclude_args(self._persist_workspace_skip_relpaths()))
        async with self._mask.watch(self.sandbox):
            result = await self.sandbox.exec(f"tar {excludes} -cf - .")
        # Status 1 means that a running process changed a file meanwhile.
        if result.code > 1 or result.truncated:
            context = {"stderr": result.error_text, "truncated": result.truncated}
            raise errors.WorkspaceArchiveReadError(
                path=self._workspace_root_path(), context=context
            )
        return io.BytesIO(result.stdout)

    async def hydrate_workspace(self, data: io.IOBase) -> None:
        archive = data.read()
        validate_tar_bytes(archive, allow_external_symlink_targets=False)
        async with self._mask.watch(self.sandbox):
            await self.sandbox.exec("tar -xf -", input=archive, check=True)

    def supports_pty(self) -> bool:
        """Without terminals, the SDK would kill each command at its `yield_time_ms`."""
        return True

    async def pty_exec_start(
        self,
        *command: str | Path,
        timeout: float | None = None,
        shell: bool | list[str] = True,
        user: str | User | None = None,
        tty: bool = False,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> PtyExecUpdate:
        """As in the SDK's Docker client, `timeout` does not limit the command."""
        argv = self._prepare_exec_command(*command, shell=shell, user=None)
        env = await self.state.manifest.environment.resolve()
        time_ms = clamp_pty_yield_time_ms(
            10_000 if yield_time_s is None else int(yield_time_s * 1000)
        )
        async with self._mask.watch(self.sandbox):
            terminal = Terminal(self.sandbox, argv, env=env, user=name_user(user), tty=tty)
            number = await self._terminals.add(terminal)
            return await self._terminals.poll(number, time_ms, max_output_tokens)

    async def pty_write_stdin(
        self,
        *,
        session_id: int,
        chars: str,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> PtyExecUpdate:
        time_ms = resolve_pty_write_yield_time_ms(
            yield_time_ms=int((yield_time_s or 0) * 1000), input_empty=not chars
        )
        async with self._mask.watch(self.sandbox):
            if chars:
                await self._terminals.get(session_id).send(chars)
            return await self._terminals.poll(session_id, time_ms, max_output_tokens)

    async def pty_terminate_all(self) -> None:
        await self._terminals.end_all()

    async def _exec_internal(
        self, *command: str | Path, timeout: float | None = None
    ) -> ExecResult:
        argv, user = [str(word) for word in command], None
        match argv:
            # The SDK switches users with sudo, which the image may lack.
            case ["sudo", "-u", name, "--", *rest]:
                argv, user = rest, name
        env = await self.state.manifest.environment.resolve()
        async with self._mask.watch(self.sandbox):
            result = await self.sandbox.exec(
                argv, env=env, user=user, timeout=timeout, max_output=MAX_OUTPUT_BYTES
            )
        if result.timed_out:
            raise errors.ExecTimeoutError(command=command, timeout_s=timeout)
        return ExecResult(stdout=result.stdout, stderr=result.stderr, exit_code=result.code)

    async def _resolve_exposed_port(self, port: int) -> ExposedPortEndpoint:
        local_port = await self._forwarders.enter_async_context(self.sandbox.forward_port(port))
        return ExposedPortEndpoint(host="127.0.0.1", port=local_port)

    async def _ensure_backend_started(self) -> None:
        self._has_final_mask = False
        async with self._mask.watch(self.sandbox):
            await self.sandbox.restore()

    async def _shutdown_backend(self) -> None:
        await self._forwarders.aclose()
        with suppress(NotFoundError):
            await self.sandbox.stop()
            await self._record_final_mask()

    async def _record_final_mask(self) -> None:
        # After an error of its cleanup, the SDK's runner would only drop the state for a resume.
        await self._mask.look(self.sandbox, may_raise=False)
        self._has_final_mask = True

    async def _can_skip_snapshot_restore_on_resume(self, *, is_running: bool) -> bool:
        # Unpacking the SDK's snapshot would replace files that restored processes have open.
        return is_running

    async def _validate_path_access(self, path: Path | str, *, for_write: bool = False) -> Path:
        return await self._validate_remote_path_access(path, for_write=for_write)

    def _get_files(self, user: str | User | None) -> AsyncFiles:
        return self.sandbox.files.as_user(name_user(user))


class TidepoolSandboxClient(BaseSandboxClient[TidepoolOptions]):
    backend_id = "tidepool"

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def create(
        self,
        *,
        snapshot: SnapshotSpec | SnapshotBase | None = None,
        manifest: Manifest | None = None,
        options: TidepoolOptions,
    ) -> SandboxSession:
        manifest, session_id = manifest or Manifest(), uuid.uuid4()
        self._validate_manifest_for_create(manifest)
        sandbox = await self._create_sandbox(manifest, options)
        state = TidepoolState(
            session_id=session_id,
            snapshot=resolve_snapshot(snapshot, str(session_id)),
            manifest=manifest,
            exposed_ports=options.exposed_ports,
            sandbox_id=sandbox.id,
            options=options,
        )
        return self._wrap_session(TidepoolSession(state, sandbox, is_resumed=False))

    async def resume(self, state: SandboxSessionState) -> SandboxSession:
        """Restores the sandbox. If it is deleted, the SDK fills a new one from its snapshot."""
        assert isinstance(state, TidepoolState)
        state.assert_path_grants_rebound()
        try:
            sandbox, is_resumed = await self._client.get(state.sandbox_id), True
            await adopt_sandbox(sandbox)
        except NotFoundError:
            sandbox, is_resumed = await self._create_sandbox(state.manifest, state.options), False
            state.sandbox_id, state.workspace_root_ready = sandbox.id, False
        return self._wrap_session(TidepoolSession(state, sandbox, is_resumed=is_resumed))

    async def delete(self, session: SandboxSession) -> SandboxSession:
        inner = session._inner
        assert isinstance(inner, TidepoolSession)
        await inner.pty_terminate_all()
        if not inner._has_final_mask:
            await inner._record_final_mask()
        await inner.sandbox.remove(keep_checkpoints=inner.state.options.keep)
        return session

    def deserialize_session_state(self, payload: dict[str, object]) -> SandboxSessionState:
        return self._deserialize_session_state_payload(payload, TidepoolState)

    async def _create_sandbox(self, manifest: Manifest, options: TidepoolOptions) -> AsyncSandbox:
        return await self._client.create(
            options.image,
            name=make_name("openai"),
            cwd=manifest.root,
            network=options.network,
            ttl=TTL_S,
            **select_turn_options(options),
        )
