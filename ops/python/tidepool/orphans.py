"""Cleans up after creations and forks whose caller was cancelled, and so never gets a handle.

Each `Api` has one `Orphans`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from .errors import TidepoolError

T = TypeVar("T")

# The end of a client waits so long for the clean-ups.
CLOSE_TIME_S = 30


class Orphans:
    def __init__(self) -> None:
        self._cleanups: dict[asyncio.Task[None], str] = {}

    async def guard(
        self,
        name: str,
        work: Coroutine[Any, Any, T],
        abandon: Callable[[asyncio.Task[T]], Awaitable[None]],
    ) -> T:
        """Awaits `work`. If the caller is cancelled, `abandon` gets the work, which goes on.

        A host completes a request also without its client, so only the result tells what exists.
        """
        task = asyncio.create_task(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            cleanup = asyncio.create_task(ignore_failure(abandon(task)))
            self._cleanups[cleanup] = name
            cleanup.add_done_callback(self._cleanups.pop)
            raise

    async def close(self) -> None:
        # A forked process has the tasks of its parent's loop too.
        loop = asyncio.get_running_loop()
        if own := [task for task in list(self._cleanups) if task.get_loop() is loop]:
            _, late = await asyncio.wait(own, timeout=CLOSE_TIME_S)
            for task in late:
                message = "a cancelled call has not ended, and may leave the sandbox %s behind"
                logging.getLogger("tidepool").warning(message, self._cleanups[task])
                task.cancel()


async def ignore_failure(cleanup: Awaitable[None]) -> None:
    with suppress(TidepoolError, OSError):
        await cleanup
