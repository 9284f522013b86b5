"""The base of all areas of operations."""

import errno
import os
import random
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
# A limit for hangs, in seconds.
PATIENCE = 30


class NothingToChoose(Exception):
    """An operation has no object to work on."""


class Area:
    """Methods named `op_*` are operations. Their results and `observe` must depend only on the
    seed: they name no pid, port, address, time or inode number."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.names_given = 0

    def observe(self) -> dict[str, object]:
        raise NotImplementedError

    def run_operation(self) -> str:
        name = self.rng.choice([name for name in dir(self) if name.startswith("op_")])
        return f"{name} = {attempt(getattr(self, name))}"

    def choose(self, objects: list[T]) -> T:
        if not objects:
            raise NothingToChoose
        return self.rng.choice(objects)

    def make_name(self) -> str:
        self.names_given += 1
        return f"n{self.names_given}"


def attempt(call: Callable[[], object]) -> object:
    """Returns the result of a call, or the name of its error."""
    try:
        return call()
    except NothingToChoose:
        return "skipped"
    except TimeoutError:
        raise
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, type(error).__name__)


def ask_child(question: Callable[[], object]) -> str:
    """Returns the answer that a forked process gives."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.write(writer, str(attempt(question)).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as answer:
        return f"{answer.read()}, status {os.waitpid(child, 0)[1]}"
