"""An environment for mini-swe-agent, with the settings of its Docker environment.

Set `environment_class: tidepool.adapters.mini_swe_agent.TidepoolEnvironment`.
"""

import inspect
import os
import threading
import weakref
from functools import cached_property
from typing import Any

from minisweagent.exceptions import Submitted
from pydantic import BaseModel

from .. import Client, InvalidError, MaskedError, Sandbox
from ..blocking import is_loop_thread
from ..forks import make_name
from . import MAX_OUTPUT_BYTES, TTL_S, describe_incidents, outlive_time_limit, translate_newlines
from .masks import MaskKeeper
from .turns import Durability, ModelServers, select_turn_options

SUBMIT_LINE = "COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"


class TidepoolConfig(BaseModel):
    image: str
    cwd: str | None = None
    env: dict[str, str] = {}
    forward_env: list[str] = []
    timeout: int = 30
    interpreter: list[str] = ["bash", "-lc"]
    network: bool = False
    skip_untouched_servers: bool = False
    durability: Durability = "committed"
    agent: str | None = None
    model_at: ModelServers = ()
    raise_on_mask: bool = False
    """A masked run ends with the exit status `MaskedError`, and submits nothing."""


class TidepoolEnvironment:
    def __init__(self, **settings: Any) -> None:
        if image := find_instance_image():
            settings["image"] = image
        self.config = config = TidepoolConfig(**settings)
        forwarded = {name: os.environ[name] for name in config.forward_env if name in os.environ}
        self._mask = MaskKeeper(None, MaskedError if config.raise_on_mask else None)
        client = Client()
        self.sandbox = client.create(
            config.image,
            name=make_name("mini"),
            cwd=config.cwd,
            env=forwarded | config.env,
            network=config.network,
            ttl=TTL_S,
            **select_turn_options(config),
        )
        # The harness never calls this. It expects an environment to clean up when it is dropped.
        self.cleanup = weakref.finalize(self, remove_sandbox, client, self.sandbox)

    def execute(
        self, action: dict[str, Any], cwd: str = "", *, timeout: int | None = None
    ) -> dict[str, Any]:
        argv = outlive_time_limit(self.config.interpreter, action.get("command", ""))
        timeout = timeout or self.config.timeout
        try:
            with self._mask.watch_blocking(self.sandbox):
                result = self.sandbox.exec(
                    argv, cwd=cwd or None, timeout=timeout, max_output=MAX_OUTPUT_BYTES
                )
        except (InvalidError, UnicodeEncodeError) as error:
            # The model can mend its command. A failure of the cluster still ends the run.
            reason = f"The command could not start: {error}"
            extra = {"exception_type": type(error).__name__, "exception": str(error)}
            return {"output": "", "returncode": -1, "exception_info": reason, "extra": extra}
        if result.timed_out:
            reason = f"The command timed out after {timeout} seconds."
            return {"output": result.text, "returncode": -1, "exception_info": reason}
        output = translate_newlines(result.text)
        first_line, _, submission = output.lstrip().partition("\n")
        if result.code == 0 and first_line.strip() == SUBMIT_LINE:
            extra = {"exit_status": "Submitted", "submission": submission}
            raise Submitted({"role": "exit", "content": submission, "extra": extra})
        return {"output": output, "returncode": result.code, "exception_info": ""}

    def get_template_vars(self, **variables: Any) -> dict[str, Any]:
        return self.config.model_dump() | self._uname | variables

    def serialize(self) -> dict[str, Any]:
        config = {
            "environment": self.config.model_dump(mode="json"),
            "environment_type": f"{type(self).__module__}.{type(self).__name__}",
        }
        mask = describe_incidents(self._mask.list_incidents(self.sandbox))
        return {"info": {"config": config, "tidepool": mask}}

    @cached_property
    def _uname(self) -> dict[str, str]:
        with self._mask.watch_blocking(self.sandbox):
            values = self.sandbox.exec("for field in s n r v m; do uname -$field; done").text
        names = ["system", "node", "release", "version", "machine"]
        return dict(zip(names, values.splitlines(), strict=False))


def find_instance_image() -> str | None:
    """Returns the image of the instance for which the SWE-bench runner makes an environment.

    The runner passes that image only to the environments that it knows by name.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "get_sb_environment":
        frame = frame.f_back
    return None if frame is None else str(frame.f_locals["image_name"])


def remove_sandbox(client: Client, sandbox: Sandbox) -> None:
    if is_loop_thread():
        # The garbage collector may run on the client's own thread, which must not wait for itself.
        threading.Thread(target=remove_sandbox, args=(client, sandbox), daemon=False).start()
        return
    with client:
        sandbox.remove()
