"""The steps that a scripted model plays through each adapter and its harness's own back end.

A harness leaves out the kinds of step for which it has no tool. One back end runs the commands on
this machine, so they stay in their working directory, and their processes end by themselves.
Harbor's Python imports this module too.
"""

import os
from dataclasses import dataclass


@dataclass(frozen=True)
class Run:
    command: str
    limit: int | None = None
    """Seconds in place of the harness's default."""


@dataclass(frozen=True)
class Talk:
    """A program gets lines of input, on a terminal if the harness has one."""

    command: str
    lines: tuple[str, ...]


@dataclass(frozen=True)
class Read:
    path: str
    user: str | None = None


@dataclass(frozen=True)
class Write:
    path: str
    text: str


def start_server(redirection):
    """The server ends after one answer, or after two minutes."""
    program = """import os, socket
socket.setdefaulttimeout(120)
server = socket.create_server("new", family=socket.AF_UNIX)
os.rename("new", "socket")
server.accept()[0].sendall(b"answer")"""
    return f"python3 -c '{program}' {redirection} & until [ -S socket ]; do sleep 0.1; done"


def wait_for_file(path):
    """Gives up after 3 s, since a killed command never writes its file."""
    return f"for _ in $(seq 30); do [ -e {path} ] && break; sleep 0.1; done; cat {path} 2>/dev/null"


ASK_SERVER = """python3 -c 'import socket
peer = socket.socket(socket.AF_UNIX)
peer.connect("socket")
print(peer.recv(9))'; rm socket"""
WAIT_FOR_GO = "for _ in $(seq 1200); do [ -e go ] && break; sleep 0.1; done"

QUICK_STEPS = {
    "silence": Run("true"),
    "two streams": Run("echo out; sleep 0.5; echo error >&2; sleep 0.5; echo more; exit 3"),
    "surroundings": Run("pwd; id -u; umask; [ -t 0 ] || [ -t 1 ] || echo no terminal"),
    "shell": Run("echo ${BASH_VERSION:+bash}"),
    "absent program": Run("absent-program 2>/dev/null"),
    "signal": Run("kill -9 $$"),
    "own command line": Run("pgrep -c -f 'word-of-only-this-step'; true"),
    "no input": Run("cat; read -r line || echo no input"),
    "long command": Run(f"wc -c <<'END'\n{'x' * 100_000}\nEND"),
    "input": Talk("read -r a; echo got $a; read -r b; echo got $b", ("one\n", "zwölf\n")),
    "server": Run(start_server(">/dev/null 2>&1")),
    "call to server": Run(ASK_SERVER),
    "server with open output": Run(start_server(""), limit=10),
    "second call to server": Run(ASK_SERVER),
    "large output": Run("seq 400000"),
    "binary output": Run(r"printf 'a\377\376b\0c\303'"),
    "carriage returns": Run(r"printf '1\r2\r\n3\n'"),
    "NUL": Run("echo 'a\0b'"),
    "time limit": Run(f"echo before; {WAIT_FOR_GO}; echo after; echo went on >late", limit=6),
    "after the time limit": Run(f"touch go; {wait_for_file('late')}"),
    "files": Run(r"mkdir dir; echo text >secret; chmod 600 secret; printf '\377\0' >binary"),
    "absent file": Run("cat absent dir"),
    "program without its mode": Run("./secret 2>/dev/null"),
    "write": Write("new/ä b", "one\r\ntwo"),
    "read": Read("new/ä b"),
    "write to a directory": Write("dir", "text"),
    "write below a file": Write("secret/file", "text"),
    "read of an absent file": Read("absent"),
    "read of a directory": Read("dir"),
    "read of a binary file": Read("binary"),
    "read of an unreadable file": Read("secret", user="nobody"),
}
SLOW_STEPS = {
    "silent build": Run("sleep 13; echo 42 >built"),
    "result of the build": Run("cat built"),
    "over half a minute": Run("sleep 36; echo done"),
    "huge output": Run("seq 2000000"),
}
# No command starts after the first, and the last one ends the run of some harnesses.
FATAL_STEPS = {
    "loss of the directory": Run('mv "$PWD" "$PWD.old"'),
    "command without a directory": Run("echo text"),
    "overlong command": Run(f"echo {'x' * 140_000}"),
}
STEPS = QUICK_STEPS | (SLOW_STEPS if os.getenv("TIDEPOOL_LONG") == "1" else {}) | FATAL_STEPS


def select_steps(*kinds):
    return {name: step for name, step in STEPS.items() if isinstance(step, kinds)}
