"""Runs in a sandbox: an agent that asks its model for commands until the model has none.

usage: python3 agent.py URL [HISTORY_FILE]

With a file, the agent keeps its conversation there, and continues from it at its start.
"""

import http.client
import json
import os
import subprocess
import sys
import time
import urllib.request

# About the first pause of the SDKs of OpenAI and Anthropic.
RETRY_PAUSE_S = 0.5
Message = dict[str, str]


def ask(url: str, messages: list[Message]) -> str:
    body = json.dumps({"model": "scripted", "messages": messages}).encode()
    while True:
        try:
            with urllib.request.urlopen(f"{url}/chat/completions", body) as response:
                return str(json.load(response)["choices"][0]["message"]["content"])
        except (OSError, http.client.HTTPException):
            time.sleep(RETRY_PAUSE_S)


def save(messages: list[Message], path: str) -> None:
    with open(f"{path}.new", "w") as file:
        json.dump(messages, file)
    os.rename(f"{path}.new", path)


def main(url: str, history: str = "") -> None:
    messages: list[Message] = []
    if history and os.path.exists(history):
        with open(history) as file:
            messages = json.load(file)
    while command := ask(url, messages):
        done = subprocess.run(["bash", "-c", command], capture_output=True)
        output = (done.stdout + done.stderr).decode(errors="replace")
        messages.append({"role": "assistant", "content": command})
        messages.append({"role": "user", "content": output})
        if history:
            save(messages, history)
    print("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
