"""Speculation: a fork runs the guess of a fast model while the real model thinks.

usage: python speculation.py IMAGE
"""

import asyncio
import sys
import time

from tidepool import AsyncClient, AsyncSandbox

# The guess of the draft model and the choice of the real model, for each step.
STEPS = [("a", "a"), ("b", "b"), ("wrong", "c"), ("d", "d")]


async def take_step(sandbox: AsyncSandbox, guess: str, choice: "asyncio.Task[str]") -> AsyncSandbox:
    """Returns the sandbox that has taken the real model's step. `sandbox` must have rules."""
    # A guess must change nothing outside.
    fork = await sandbox.fork(writes="reject")
    guessed = await fork.exec(guess)
    # After a refusal, the fork has not done what the real step would do.
    if await choice == guess and not guessed.egress:
        rules = await sandbox.egress.get_policy()
        await fork.egress.update_policy(writes=rules["writes"])
        await sandbox.remove()
        return fork
    await fork.remove()
    await sandbox.exec(await choice)
    return sandbox


async def main(image: str, step_s: float = 2) -> list[str]:
    """The real model thinks for `step_s`, and each command works for that long."""

    def build_command(word: str) -> str:
        return f"sleep {step_s}; echo {word} >>/log"

    async with AsyncClient() as client:
        sandbox = await client.create(image, egress={"allow_others": True, "writes": "once"})
        try:
            began = time.monotonic()
            for guess, word in STEPS:
                choice = asyncio.create_task(asyncio.sleep(step_s, build_command(word)))
                sandbox = await take_step(sandbox, build_command(guess), choice)
            print(f"with speculation: {time.monotonic() - began:.1f} s")
            print(f"one after the other: at least {2 * step_s * len(STEPS):.1f} s")
            return (await sandbox.exec("cat /log")).text.split()
        finally:
            await sandbox.remove()


if __name__ == "__main__":
    print("the steps that count:", asyncio.run(main(sys.argv[1])))
