"""An agent for Harbor that plays the awkward steps, and writes what it has seen to its logs."""

import json
import tempfile
from pathlib import Path

from awkward_steps import Read, Run, Write, select_steps
from harbor.agents.nop import NopAgent


async def play_step(environment, step, workdir, local):
    match step:
        case Run(command, limit):
            result = await environment.exec(command, timeout_sec=limit)
            return f"{result.return_code}: {result.stdout} {result.stderr}"
        case Write(path, text):
            local.write_bytes(text.encode())
            await environment.upload_file(local, f"{workdir}/{path}")
            return "written"
        case Read(path):
            await environment.download_file(f"{workdir}/{path}", local)
            if local.is_dir():
                return repr(sorted(entry.name for entry in local.iterdir()))
            return repr(local.read_bytes())


class StepsAgent(NopAgent):
    async def run(self, instruction, environment, context):
        seen = {}
        for name, step in select_steps(Run, Read, Write).items():
            with tempfile.TemporaryDirectory() as directory:
                local = Path(directory, "local")
                try:
                    seen[name] = await play_step(environment, step, instruction.strip(), local)
                except Exception as error:
                    # Agents show the model only the error of a command.
                    seen[name] = f"raises {error!r}" if isinstance(step, Run) else "raises"
        (self.logs_dir / "seen.json").write_text(json.dumps(seen))
