"""Derives blocking methods from async ones, with their signatures. One thread runs them all.

`sync.py` builds the blocking client from these helpers.
"""

import asyncio
import inspect
import os
import re
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, get_args

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")

THREAD_NAME = "tidepool-client"

# The names in the result of an async method, and those in the result of its blocking twin.
BLOCKING_TYPES = {r"AbstractAsync": "Abstract", r"(tidepool\.\w+\.)?Async(?=[A-Z])": ""}


class LoopThread:
    """The event loop of this process, which starts at its first use."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._lock = threading.Lock()
        self._inherited: list[asyncio.AbstractEventLoop | None] = []

    def get_loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._loop = loop = asyncio.new_event_loop()
                threading.Thread(target=loop.run_forever, name=THREAD_NAME, daemon=True).start()
            return self._loop

    def forget_parent(self) -> None:
        """A forked child lacks the thread. It keeps the loop, which shares the parent's epoll."""
        self._inherited.append(self._loop)
        self._loop = None
        self._lock = threading.Lock()


_thread = LoopThread()
get_loop = _thread.get_loop
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_thread.forget_parent)


class Wrapper(Generic[T]):
    """The blocking twin of an async object."""

    def __init__(self, inner: T) -> None:
        self._inner = inner


def is_loop_thread() -> bool:
    return threading.current_thread().name == THREAD_NAME


def wait_for(work: Awaitable[T]) -> T:
    async def run() -> T:
        return await work

    future = asyncio.run_coroutine_threadsafe(run(), get_loop())
    try:
        return future.result()
    finally:
        future.cancel()  # After Ctrl-C.


def iterate(events: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    async def read_next() -> T | None:
        # The loop closes an abandoned generator only if `anext` is called on its thread.
        return await anext(events, None)

    while (event := wait_for(read_next())) is not None:
        yield event


@contextmanager
def enter(context: AbstractAsyncContextManager[T]) -> Iterator[T]:
    value = wait_for(context.__aenter__())
    try:
        yield value
    finally:
        wait_for(context.__aexit__(None, None, None))


def derive(
    method: Callable[Concatenate[Any, P], T], convert: Callable[[T], R]
) -> Callable[Concatenate[Any, P], R]:
    """Returns a method of a `Wrapper` that calls `method` and converts its result."""

    def call(self: Wrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return convert(method(self._inner, *args, **kwargs))

    wraps(method)(call)
    vars(call)["__signature__"] = build_blocking_signature(method)
    return call


def build_blocking_signature(method: Callable[..., object]) -> inspect.Signature:
    """Lets `help` show the blocking result, and each of the options behind `**options`."""
    signature = inspect.signature(method)
    parameters = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.VAR_KEYWORD and (unpacked := get_args(parameter.annotation)):
            parameters += [
                inspect.Parameter(name, parameter.KEYWORD_ONLY, default=None, annotation=kind)
                for name, kind in unpacked[0].__annotations__.items()
            ]
        else:
            parameters.append(parameter)
    result = signature.return_annotation
    text = result if isinstance(result, str) else inspect.formatannotation(result)
    if "Async" in text:
        for pattern, replacement in BLOCKING_TYPES.items():
            result = text = re.sub(pattern, replacement, text)
    return signature.replace(parameters=parameters, return_annotation=result)


def block(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    return derive(method, wait_for)
