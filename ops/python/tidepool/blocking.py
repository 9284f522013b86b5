"""Derives blocking methods from async ones, with their signatures. One thread runs them all.

`sync.py` builds the blocking client from these helpers.
"""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")

THREAD_NAME = "tidepool-client"
# By process id, because a forked child has lost the thread.
_loops: dict[int, asyncio.AbstractEventLoop] = {}
_loops_lock = threading.Lock()


class Wrapper(Generic[T]):
    """The blocking twin of an async object."""

    def __init__(self, inner: T) -> None:
        self._inner = inner


def get_loop() -> asyncio.AbstractEventLoop:
    pid = os.getpid()
    if pid not in _loops:
        with _loops_lock:
            if pid not in _loops:
                _loops[pid] = loop = asyncio.new_event_loop()
                threading.Thread(target=loop.run_forever, name=THREAD_NAME, daemon=True).start()
    return _loops[pid]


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
    return call


def block(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    return derive(method, wait_for)
