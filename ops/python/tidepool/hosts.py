"""The order in which a client asks hosts: the named ones, then those that it has learned.

`api.py` asks for the order, and reports failures.
"""

import asyncio
import math
import os
import random
import time
from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress

import httpx

from .endpoints import Endpoint
from .errors import TidepoolError

# The client asks for the hosts of its cluster at most this often, and waits so long for the list.
LEARN_PAUSE_S = 60.0
LEARN_TIME_S = 1.0


def spread(endpoints: Sequence[Endpoint]) -> list[Endpoint]:
    """Shuffles hosts on the network, so that many clients do not all ask the first host."""
    if len(endpoints) < 2 or not all(endpoint.tls for endpoint in endpoints):
        return list(endpoints)
    # The module's own generator belongs to the program, which may have seeded it.
    return random.SystemRandom().sample(endpoints, len(endpoints))


class Hosts:
    def __init__(self, named: Sequence[Endpoint]) -> None:
        self.named = tuple(named)
        self.spares: list[Endpoint] = []
        """The other hosts of the cluster. They get requests only while all named hosts are down."""
        self._order = spread(named)
        self._pid = os.getpid()
        self._down: set[Endpoint] = set()
        self._learned: dict[str, Endpoint] = {}
        self._learned_at = -math.inf

    def list_in_order(self) -> list[Endpoint]:
        """The first host gets the next request."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._order = sorted(spread(self._order), key=lambda endpoint: endpoint in self._down)
        if len(self._down) == len(self.named):
            return self.spares + self._order
        return self._order + self.spares

    def skip(self, failed: Endpoint, *, is_down: bool) -> None:
        """Moves a host back. `is_down` is false if it has only reported a passing error."""
        if failed in self.named:
            self._order = sorted(self._order, key=lambda endpoint: endpoint is failed)
            if is_down:
                self._down.add(failed)
        elif is_down:
            self.spares = sorted(self.spares, key=lambda endpoint: endpoint is failed)
            # The client may have no route to any spare, so the named hosts come between two spares.
            self._down.clear()

    def note_success(self, endpoint: Endpoint) -> None:
        self._down.discard(endpoint)

    def set_spares(self, addresses: Iterable[str]) -> None:
        """Keeps the order of the spares that stay."""
        _, identity, token = self.named[0].arguments
        named = {endpoint.address for endpoint in self.named}
        wanted = [address for address in addresses if address not in named]
        for address in wanted:
            if address not in self._learned and not address.startswith("/"):
                self._learned[address] = Endpoint(address, identity, token)
        order = dict.fromkeys([*(spare.address for spare in self.spares), *wanted])
        self.spares = [
            self._learned[one] for one in order if one in wanted and one in self._learned
        ]

    async def learn_if_due(self) -> None:
        """Asks the first host for the others. A socket's client has no certificate for them."""
        endpoint, now = self.list_in_order()[0], time.monotonic()
        if not endpoint.tls or now - self._learned_at < LEARN_PAUSE_S:
            return
        self._learned_at = now
        request = httpx.Request("GET", f"{endpoint.url}/v1/caller?with_hosts=true")
        # The request that follows meets the same error, and reports it.
        with suppress(httpx.TransportError, OSError, TidepoolError, ValueError):
            async with asyncio.timeout(LEARN_TIME_S), aclosing(await endpoint.send(request)) as got:
                await got.aread()
            if got.is_success:
                self.set_spares(got.json().get("hosts", ()))
                return
        self._learned_at = now - LEARN_PAUSE_S + 5 * LEARN_TIME_S

    async def close(self) -> None:
        for endpoint in [*self.named, *self._learned.values()]:
            await endpoint.close()
