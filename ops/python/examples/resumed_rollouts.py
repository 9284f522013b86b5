"""Rollouts of a trainer that may be killed at any line. Start it again, and it goes on.

usage: python resumed_rollouts.py IMAGE COUNT DIRECTORY

The directory names the run, and gets its rewards. Every change has a key, so a second start
replays the finished steps, and runs only the others.
"""

import asyncio
import json
import sys
from pathlib import Path

from tidepool import AsyncClient, AsyncSandbox

TASK = "print(6 + 7)\n"
# A step that ran twice, or a task that was written again, would spoil the answer.
STEPS = ["sed -i 's/+/*/' task.py", "echo 'print({number})' >>task.py"]


async def roll_out(fork: AsyncSandbox, number: int) -> int | None:
    """Returns the reward, or None for a masked episode."""
    await fork.take_over()  # The earlier trainer may only hang.
    await fork.files.write("task.py", TASK, key="task")
    for index, step in enumerate(STEPS):
        await fork.exec(step.format(number=number), key=f"step-{index}")
    graded = await fork.exec("python3 task.py", key="grade")
    return None if fork.masked else int(graded.text.split() == ["42", str(number)])


async def main(image: str, count: int, run: Path) -> list[int | None]:
    saved, labels = run / "rewards.json", {"run": run.name}
    async with AsyncClient() as client:
        if not saved.exists():
            sandbox = await client.create(
                image, cwd="/code", cpus=2, own_size=True, labels=labels, key=run.name
            )
            await sandbox.take_over()
            start = await sandbox.checkpoint(key="start")
            forks = await sandbox.fork_many(count, checkpoint=start, key="rollouts")
            rewards = await asyncio.gather(*map(roll_out, forks, range(count)))
            # A removal frees the keys, so the rewards are saved first.
            (draft := run / "rewards.new").write_text(json.dumps(rewards))
            draft.replace(saved)
        await client.remove_sandboxes(labels=labels)
    return list(json.loads(saved.read_text()))


if __name__ == "__main__":
    print("rewards:", asyncio.run(main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))))
