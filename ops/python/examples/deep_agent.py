"""usage: python deep_agent.py IMAGE PROVIDER:MODEL"""

import sys

from deepagents import create_deep_agent
from langchain_core.language_models import BaseChatModel

from tidepool import Client
from tidepool.adapters.deepagents import TidepoolBackend


def main(image: str, model: str | BaseChatModel) -> str:
    with Client() as client, client.create(image) as sandbox:
        agent = create_deep_agent(model, backend=TidepoolBackend(sandbox, raise_on_mask=True))
        agent.invoke({"messages": "Compute 6 * 7 in the shell, and write it to /answer."})
        return sandbox.files.read("/answer").decode()


if __name__ == "__main__":
    print(main(sys.argv[1], sys.argv[2]))
