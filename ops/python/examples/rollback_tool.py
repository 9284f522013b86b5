"""Rollback as an agent's tool: the agent undoes a bad step, and need not repeat the good steps.

usage: python rollback_tool.py IMAGE
"""

import asyncio
import sys
import time

from tidepool import AsyncClient, AsyncSandbox

GOOD_STEPS = ["mkdir /project", "seq 100000 >/project/data", "sleep 600 >/dev/null 2>&1 &"]
BAD_STEP = "rm -r /project; pkill sleep"
CHECK = "wc -l </project/data; pgrep -c sleep"


class Tools:
    """Give `run` and `undo` to your model as two tools."""

    def __init__(self, sandbox: AsyncSandbox, first_checkpoint: str) -> None:
        self.sandbox = sandbox
        self.states = [first_checkpoint]

    async def run(self, script: str) -> str:
        result = await self.sandbox.exec(script)
        assert result.turn is not None
        self.states.append(f"@{result.turn.turn}")
        return result.text

    async def undo(self) -> str:
        """Takes back the last step, with its files and processes."""
        if len(self.states) == 1:
            return "There is no step to undo."
        self.states.pop()
        await self.sandbox.rollback(self.states[-1])
        return "The last step is undone."


async def main(image: str, thinking_s: float = 2) -> list[str]:
    """A pause of `thinking_s` stands for each call of the model."""
    async with AsyncClient() as client, await client.create(image) as sandbox:
        tools = Tools(sandbox, await sandbox.checkpoint())
        began = time.monotonic()
        for step in GOOD_STEPS:
            await asyncio.sleep(thinking_s)
            await tools.run(step)
        redo_s = time.monotonic() - began
        await tools.run(BAD_STEP)
        began = time.monotonic()
        await asyncio.sleep(thinking_s)
        await tools.undo()
        undo_s = time.monotonic() - began
        print(f"undo: 1 call of the model, {undo_s:.1f} s")
        print(f"a new start: {len(GOOD_STEPS)} calls, {redo_s:.1f} s")
        return (await tools.run(CHECK)).split()


if __name__ == "__main__":
    print("lines and processes after the undo:", asyncio.run(main(sys.argv[1])))
