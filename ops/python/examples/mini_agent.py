"""usage: python mini_agent.py IMAGE PROVIDER/MODEL"""

import sys

from minisweagent import Model
from minisweagent.agents.default import DefaultAgent
from minisweagent.config import get_config_from_spec
from minisweagent.environments import get_environment
from minisweagent.models import get_model

ENVIRONMENT = "tidepool.adapters.mini_swe_agent.TidepoolEnvironment"


def main(image: str, model: Model) -> str:
    settings = {"environment_class": ENVIRONMENT, "image": image, "raise_on_mask": True}
    environment = get_environment(settings)
    agent = DefaultAgent(model, environment, **get_config_from_spec("mini.yaml")["agent"])
    agent.run("Compute 6 * 7 in the shell, and write it to /answer.")
    return environment.execute({"command": "cat /answer"})["output"]


if __name__ == "__main__":
    print(main(sys.argv[1], get_model(sys.argv[2])))
