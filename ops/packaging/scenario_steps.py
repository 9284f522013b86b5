"""Steps that the scenarios in this folder share."""

import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

# Its count of requests is only in its memory. It listens before the command ends.
SERVER = """
import itertools, os, socket
server = socket.create_server(("127.0.0.1", 8000))
if os.fork() == 0:
    os.closerange(0, 3)
    for count in itertools.count(1):
        with server.accept()[0] as client:
            client.sendall(b"%d" % count)
"""
CLIENT = "import socket; print(socket.create_connection(('127.0.0.1', 8000)).recv(9).decode())"


def run_shell(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", "-ec", script, "bash", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def run(script: str, *arguments: str) -> str:
    """Runs a shell script that must succeed, and returns its output."""
    done = run_shell(script, *arguments)
    if done.returncode != 0:
        sys.exit(f"{script}\nended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def expect(subject: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{subject}: expected {wanted!r}, found {found!r}")
    print(f"ok: {subject}", file=sys.stderr)


def expect_refusal(script: str, cause: str, exit_code: int = 1) -> str:
    """Runs a shell script that must fail and name the cause. Returns its messages."""
    done = run_shell(script)
    if done.returncode != exit_code or cause not in done.stderr:
        sys.exit(f"{script}\nmust say {cause!r}, but ended with {done.returncode}:\n{done.stderr}")
    print(f"ok: refused: {cause}", file=sys.stderr)
    return done.stderr


def run_python(code: str) -> str:
    return run('tidepool exec web -- python3 -c "$1"', code)


def restore_counting_server() -> None:
    """Starts a server in the new sandbox `web`. A restore must keep that server's memory."""
    run("tidepool sandbox create web --image debian")
    run_python(SERVER)
    expect("the server answers", run_python(CLIENT), "1")
    run("tidepool restore --force web")
    expect("the restored server counts on", run_python(CLIENT), "2")


def run_first_session(subject: str, preparation: str = "") -> None:
    """Runs the README's first session with its clean-up, in an empty directory."""
    section = Path("README.md").read_text().split("## A first session")[1].split("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    with TemporaryDirectory() as directory:
        output = run("\n".join([preparation, 'cd "$1"', *blocks]), directory)
    expect(f"the README's server answers {subject}", "b'hello\\n'" in output, True)
