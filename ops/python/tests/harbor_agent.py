"""An agent for Harbor whose sandbox gets masked. The task's instruction says when and how often."""

import asyncio
from contextlib import suppress
from pathlib import Path

from harbor.agents.nop import NopAgent
from masking import mask_sandbox


class DisturbedAgent(NopAgent):
    async def run(self, instruction, environment, context):
        way, masked_attempts, answer, counter = instruction.split()
        with Path(counter).open("a") as file:
            is_masked = file.tell() < int(masked_attempts)
            file.write(".")
        if not is_masked:
            await environment.exec(f"echo {answer} >answer")
            return
        await asyncio.to_thread(mask_sandbox, environment.sandbox)
        match way:
            case "command":
                await environment.exec("true")
            case "swallowed":
                with suppress(Exception):
                    await environment.download_file("/absent", self.logs_dir / "absent")
            case "cancelled":
                await environment.exec("sleep infinity")
            case "idle":
                await asyncio.Event().wait()
