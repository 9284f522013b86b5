"""Rollouts for reinforcement learning: one checkpoint, many forks, each on another path.

usage: python rollouts.py IMAGE COUNT
"""

import asyncio
import sys

from tidepool import AsyncClient, AsyncSandbox

# The environment. Its state exists only in the memory of this process.
GAME = """
import socket
position = 0
server = socket.create_server(("127.0.0.1", 7000))
while True:
    with server.accept()[0] as player:
        position += int(player.recv(16))
        player.sendall(b"%d" % position)
"""
STEP = "until exec 3<>/dev/tcp/127.0.0.1/7000; do sleep 0.1; done; echo $0 >&3; cat <&3"
GOAL = 13


async def take_step(sandbox: AsyncSandbox, length: int) -> int:
    result = await sandbox.exec(["bash", "-c", STEP, str(length)], check=True)
    return int(result.text)


async def roll_out(fork: AsyncSandbox, action: int) -> int:
    async with fork:
        return -abs(GOAL - await take_step(fork, action))


async def main(image: str, count: int) -> list[int]:
    async with (
        AsyncClient() as client,
        await client.create(image, cpus=2, own_size=True) as sandbox,
    ):
        await sandbox.start(["python3", "-c", GAME])
        await take_step(sandbox, 10)  # All rollouts share this beginning.
        forks = await sandbox.fork_many(count, checkpoint=await sandbox.checkpoint())
        return await asyncio.gather(*map(roll_out, forks, range(count)))


if __name__ == "__main__":
    print("rewards:", asyncio.run(main(sys.argv[1], int(sys.argv[2]))))
