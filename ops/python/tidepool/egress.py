"""The way of a sandbox to the outside: its rules, its ledger of writes and its transaction.

Programs reach it as `sandbox.egress`. `proto/src/api/egress.rs` describes the fields.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypedDict, Unpack, cast

from .api import Api, Retry, choose_key, read_result
from .changes import Change
from .records import Json, parse_record, parse_writes
from .records import Resolution as Resolution
from .records import WriteInfo as WriteInfo

WriteMode = Literal["allow", "once", "reject"]
TransactionWrites = Literal["allow", "reject", "defer"]


class EgressPolicy(TypedDict, total=False):
    """The rules of a sandbox. An empty policy allows nothing."""

    allow: list[str]
    allow_others: bool
    deny: list[str]
    report_only: bool
    secrets: list[str]
    headers: dict[str, dict[str, str]]
    writes: WriteMode
    reads: list[str]
    repeatable: list[str]
    opaque: list[str]


@dataclass(frozen=True)
class SecretInfo:
    name: str
    hosts: list[str]
    placeholder: str
    version: int


@dataclass(frozen=True)
class TransactionInfo:
    checkpoint: str
    writes: TransactionWrites
    state: Literal["open", "committing", "committed", "aborting", "aborted"]
    ledger: list[WriteInfo]


def parse_transaction(fields: Json) -> TransactionInfo:
    return parse_record(TransactionInfo, fields | {"ledger": parse_writes(fields["ledger"])})


class AsyncEgress:
    """The rules, the writes and the transaction of a sandbox."""

    def __init__(self, api: Api, sandbox_id: str) -> None:
        self._api = api
        self._id = sandbox_id
        self._url = f"sandboxes/{sandbox_id}"

    async def get_policy(self) -> EgressPolicy:
        return cast(EgressPolicy, await self._api.call("GET", f"{self._url}/egress"))

    async def update_policy(
        self, *, key: str | None = None, **changes: Unpack[EgressPolicy]
    ) -> None:
        """Replaces the named rules in one step, and closes the connections that they forbid."""
        await self._change({"set": changes}, key)

    async def allow(self, *destinations: str, key: str | None = None) -> EgressPolicy:
        """Allows further destinations, and loses no parallel change."""
        return await self._change({"allow": destinations}, key)

    async def revoke(self, *destinations: str, key: str | None = None) -> EgressPolicy:
        """Takes back destinations in any spelling. A missing one raises `InvalidError`."""
        return await self._change({"revoke": destinations}, key)

    async def _change(self, body: Json, key: str | None) -> EgressPolicy:
        url, change = f"{self._url}/egress/changes", Change(key, body)
        retry = Retry(self._api, "", is_awaited=True)
        while True:
            async with retry, self._api.open("POST", url, json=body, change=change) as response:
                return cast(EgressPolicy, await read_result(response))
            # The failed try may have taken effect.
            body = body | {"missing_ok": True}

    async def list_writes(self) -> list[WriteInfo]:
        return parse_writes(await self._api.call("GET", f"{self._url}/writes"))

    async def resolve_writes(
        self,
        resolution: Resolution,
        numbers: Sequence[int] | None = None,
        *,
        key: str | None = None,
    ) -> list[WriteInfo]:
        """Decides about writes that block others; by default the waiting, unknown and unseen."""
        if numbers is not None and not numbers:
            return []
        request = {"resolution": resolution, "numbers": list(numbers or ())}
        url = f"{self._url}/writes/resolve"
        return parse_writes(
            await self._api.call(
                "POST", url, json=request, change=Change(key, request), needs=self._id
            )
        )

    async def begin(
        self, writes: TransactionWrites = "allow", *, key: str | None = None
    ) -> TransactionInfo:
        """Begins a transaction at a new checkpoint."""
        return await self._advance(
            "", Change(key, writes), {"writes": writes, "key": choose_key(key)}
        )

    async def commit(self, *, key: str | None = None) -> TransactionInfo:
        """Sends the deferred writes in order. One that fails raises `ConflictError`."""
        return await self._advance("/commit", Change(key, ()))

    async def abort(self, *, key: str | None = None) -> TransactionInfo:
        """Takes the sandbox back to the start of its transaction, and drops deferred writes."""
        return await self._advance("/abort", Change(key, ()))

    async def get_transaction(self) -> TransactionInfo:
        return parse_transaction(await self._api.call("GET", f"{self._url}/transaction"))

    async def _advance(
        self, step: str, change: Change, json: Json | None = None
    ) -> TransactionInfo:
        url = f"{self._url}/transaction{step}"
        return parse_transaction(
            await self._api.call("POST", url, json=json, change=change, needs=self._id)
        )
