"""Tree rollouts: branches begin in the middle of a trajectory, and repeat none of its steps.

usage: python tree_rollouts.py IMAGE
"""

import asyncio
import sys

from tidepool import AsyncClient, AsyncSandbox

LENGTH = 6
# A branch leaves the first trajectory after each of these numbers of steps.
BRANCH_POINTS = [2, 4, 5]


async def roll_out(sandbox: AsyncSandbox, first: int, action: str) -> list[int]:
    """Takes the steps from `first` on, and returns their turns. Ask your model for each action."""
    results = [await sandbox.exec(f"printf {action} >>/path") for _ in range(first, LENGTH)]
    return [result.turn.turn for result in results if result.turn]


async def grow_branch(trunk: AsyncSandbox, turn: int, first: int) -> tuple[str, int]:
    """Returns the whole path of a branch, and the number of steps that it has taken itself."""
    async with await trunk.fork(checkpoint=f"@{turn}") as branch:
        taken = await roll_out(branch, first, "b")
        return (await branch.exec("cat /path")).text, len(taken)


async def main(image: str) -> list[str]:
    async with AsyncClient() as client, await client.create(image, cpus=2, own_size=True) as trunk:
        turns = await roll_out(trunk, 0, "a")
        growing = [grow_branch(trunk, turns[first - 1], first) for first in BRANCH_POINTS]
        branches = await asyncio.gather(*growing)
    steps = LENGTH + sum(taken for _, taken in branches)
    print(f"as a tree: {steps} steps; each from the start: {LENGTH * (1 + len(branches))} steps")
    return [path for path, _ in branches]


if __name__ == "__main__":
    print("the branches:", asyncio.run(main(sys.argv[1])))
