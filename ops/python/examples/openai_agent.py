"""usage: python openai_agent.py IMAGE MODEL"""

import asyncio
import sys

from agents import Model, RunConfig, Runner, RunResult
from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig
from agents.sandbox.entries import File

from tidepool import AsyncClient
from tidepool.adapters.openai_agents import TidepoolOptions, TidepoolSandboxClient


async def main(image: str, model: str | Model) -> RunResult:
    manifest = Manifest(entries={"question": File(content=b"6 * 7")})
    agent = SandboxAgent(name="calculator", model=model, default_manifest=manifest)
    async with AsyncClient() as client:
        options = TidepoolOptions(image=image, raise_on_mask=True)
        sandbox = SandboxRunConfig(client=TidepoolSandboxClient(client), options=options)
        prompt = "Compute the term in the file `question`."
        return await Runner.run(agent, prompt, run_config=RunConfig(sandbox=sandbox))


if __name__ == "__main__":
    print(asyncio.run(main(sys.argv[1], sys.argv[2])).final_output)
