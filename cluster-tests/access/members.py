"""The member of a team, with the programs that reach its sandboxes."""

import contextlib
import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anyio.from_thread import BlockingPortal, start_blocking_portal
from mcp import Client, StdioServerParameters

WAIT_SECONDS = 120
PIPES: dict[str, Any] = {name: subprocess.PIPE for name in ["stdin", "stdout", "stderr"]}


class ToolError(Exception):
    """A result of MCP with `isError`."""


class Tools:
    """The official client of MCP, for a test without coroutines."""

    def __init__(self, portal: BlockingPortal, client: Client) -> None:
        self.portal, self.client = portal, client

    def call(self, tool: str, /, **arguments: Any) -> Any:
        return self.start(tool, **arguments).result()

    def start(self, tool: str, /, **arguments: Any) -> Any:
        """Returns a future, which cancels the call if it is cancelled."""

        async def call() -> Any:
            result = await self.client.call_tool(tool, arguments)
            text: str = getattr(result.content[0], "text", "")
            if result.is_error:
                raise ToolError(text)
            assert json.loads(text) == result.structured_content
            return result.structured_content

        return self.portal.start_task_soon(call)


@contextlib.contextmanager
def open_tools(client: Client) -> Iterator[Tools]:
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(client):
        yield Tools(portal, client)


class Member:
    """Its programs run in `directory`, and read the block of `tidepool ssh --config`."""

    def __init__(self, team: str, token: str, directory: Path) -> None:
        self.team, self.token, self.directory = team, token, directory
        # Without a certificate, the token is all that it has.
        self.env = os.environ | {"TIDEPOOL_TOKEN": token, "TIDEPOOL_IDENTITY": "/nonexistent"}
        (directory / "config").write_text(self.run("tidepool ssh --config"))

    def start(self, line: str, **options: Any) -> subprocess.Popen[bytes]:
        argv = shlex.split(line)
        if argv[0] in ["ssh", "scp", "sftp"]:
            argv[1:1] = ["-F", "config"]
        return subprocess.Popen(argv, cwd=self.directory, env=self.env, **(PIPES | options))

    def attempt(self, line: str, stdin: bytes = b"") -> tuple[int, bytes, str]:
        """Returns the exit code, the output and the error output."""
        with self.start(line) as process:
            try:
                output, errors = process.communicate(stdin, WAIT_SECONDS)
            finally:
                process.kill()
        return process.returncode, output, errors.decode(errors="replace")

    def run(self, line: str, stdin: bytes = b"") -> str:
        code, output, errors = self.attempt(line, stdin)
        assert code == 0, f"{line}: {errors}"
        return output.decode(errors="surrogateescape")

    def ask(self, words: str) -> Any:
        return json.loads(self.run(f"tidepool --json {words}"))

    def execute(self, sandbox: str, script: str) -> str:
        return self.run(f"tidepool exec {sandbox} -- sh -c {shlex.quote(script)}")

    def list_files(self, sandbox: str, directory: str) -> dict[str, int]:
        """Returns the sizes by the names. Unlike a command, it takes no checkpoint."""
        listed = self.ask(f"ls {sandbox}:{directory}")
        return {Path(file["path"]).name: file["bytes"] for file in listed}

    def open_stdio(self, **options: Any) -> contextlib.AbstractContextManager[Tools]:
        server = StdioServerParameters(command="tidepool", args=["mcp"], env=self.env)
        return open_tools(Client(server, **options))


class Terminal:
    """A session of `ssh` with a terminal, whose messages are mixed into its output."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin and process.stdout
        self.process, self.keys, self.screen = process, process.stdin, process.stdout
        self.unread = b""

    def type(self, line: str) -> None:
        self.keys.write(line.encode() + b"\n")
        self.keys.flush()

    def expect(self, text: str) -> None:
        while text.encode() not in self.unread:
            piece = os.read(self.screen.fileno(), 65536)
            assert piece, f"the session has ended without {text!r}: {self.unread!r}"
            self.unread += piece
        self.unread = self.unread.partition(text.encode())[2]
