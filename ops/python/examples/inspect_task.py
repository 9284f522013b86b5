"""An evaluation whose samples resume with their processes.

usage: inspect eval inspect_task.py -T image=IMAGE --model PROVIDER/MODEL --retry-on-error=3
       inspect eval-retry logs/LOG.eval
"""

from inspect_ai import Task, task
from inspect_ai.agent import react
from inspect_ai.dataset import Sample
from inspect_ai.scorer import includes
from inspect_ai.tool import bash
from inspect_ai.util import CheckpointConfig, SandboxEnvironmentSpec, TurnInterval

from tidepool.adapters.inspect_ai import TidepoolConfig, checkpoint_sandbox, resume_sandbox


@task
def keep_number(image: str) -> Task:
    prompt = "Set x=21 in a shell in tmux. In a later step, let it double x. Submit the result."
    return Task(
        dataset=[Sample(prompt, target="42")],
        solver=react(tools=[bash()]),
        scorer=includes(),
        sandbox=SandboxEnvironmentSpec("tidepool", TidepoolConfig(image=image, raise_on_mask=True)),
        # The empty list turns off inspect's own copy of the files.
        checkpoint=CheckpointConfig(trigger=TurnInterval(1), sandbox_paths={"default": []}),
        on_checkpoint=checkpoint_sandbox,
        on_resume=resume_sandbox,
    )
