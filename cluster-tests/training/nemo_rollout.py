"""Uses a sandbox as the agents of NeMo Gym do. Waits for a line of input in the middle."""

import asyncio
from pathlib import Path

from nemo_gym.global_config import get_global_config_dict
from nemo_gym.sandbox import AsyncSandbox, SandboxSpec, resolve_provider_config

SERVER = "mkfifo in out; (n=$(cat seed); rm seed; while :; do read <in; echo $((++n)) >out; done)"


async def main() -> None:
    provider = resolve_provider_config("sandbox", get_global_config_dict())
    spec = SandboxSpec(image="debian:12", workdir="/tmp", ttl_s=900, files={"/tmp/seed": "40"})
    async with AsyncSandbox(provider, spec) as sandbox:
        await sandbox.start()
        await sandbox.exec(f"{SERVER} >/dev/null 2>&1 &")
        await sandbox.exec("echo >in; cat out >counts")
        print("waiting", flush=True)
        await asyncio.to_thread(input)
        await sandbox.exec("echo >in; cat out >>counts")
        await sandbox.download("/tmp/counts", Path("counts"))


asyncio.run(main())
