"""The client's reaction to errors, against a scripted host."""

from contextlib import asynccontextmanager

import httpx
import pytest

from tidepool import DeadSandboxError
from tidepool.api import Api, parse_failure


class ScriptedApi(Api):
    """Refuses a request once for each reason."""

    def __init__(self, reasons):
        super().__init__(["host"], retry_for=60)
        self.has_answered = True
        self.reasons = list(reasons)

    @asynccontextmanager
    async def open(self, method, path, **options):
        if self.reasons:
            reason = self.reasons.pop(0)
            error = {"kind": "unavailable", "message": "no"} | (reason and {"reason": reason} or {})
            raise parse_failure(503, httpx.Response(503, json=error).content)
        else:
            yield httpx.Response(200, json="done")

    async def checkpoint(self):
        return await self.call("POST", "sandboxes/a/checkpoints", needs="a")


async def test_passing_reasons_are_retried():
    api = ScriptedApi(["moved", "starting", "interrupted", None, "of_a_later_release"])
    assert await api.checkpoint() == "done"


@pytest.mark.parametrize("reason", ["dead", "out_of_memory"])
async def test_death_is_raised_at_once(reason):
    with pytest.raises(DeadSandboxError) as raised:
        await ScriptedApi([reason]).checkpoint()
    assert raised.value.reason == reason
