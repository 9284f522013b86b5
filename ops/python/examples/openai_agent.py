"""usage: python openai_agent.py IMAGE MODEL"""

import asyncio
import sys

from agents import Model, RunConfig, Runner, RunResult
from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig
from agents.sandbox.entries import File

from tidepool import AsyncClient, MaskedError
from tidepool.adapters.openai_agents import TidepoolOptions, TidepoolSandboxClient


async def main(image: str, model: str | Model) -> RunResult:
    manifest = Manifest(entries={"question": File(content=b"6 * 7")})
    agent = SandboxAgent(name="calculator", model=model)
    prompt = "Compute the term in the file `question`."
    async with AsyncClient() as client:
        provider = TidepoolSandboxClient(client)
        options = TidepoolOptions(image=image, raise_on_mask=True)
        session = await provider.create(manifest=manifest, options=options)
        try:
            async with session:
                config = RunConfig(sandbox=SandboxRunConfig(session=session))
                result = await Runner.run(agent, prompt, run_config=config)
        finally:
            await provider.delete(session)
    # An incident after the last call has raised no error yet.
    if session.state.masked:
        raise MaskedError(session.state.sandbox_id, session.state.incidents)
    return result


if __name__ == "__main__":
    print(asyncio.run(main(sys.argv[1], sys.argv[2])).final_output)
