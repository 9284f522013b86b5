"""Runs in a sandbox: an agent that knows nothing of Tidepool, and prints its model's words.

usage: python3 model_agent.py URL STEPS
"""

import http.client
import json
import os
import sys
import time
import urllib.error
import urllib.request


def ask(url: str, messages: list[str]) -> str:
    """Repeats a request until a whole response comes, as the SDKs do."""
    body = json.dumps({"model": "m", "messages": messages, "stream": True}).encode()
    headers = {"Authorization": os.environ.get("TOKEN", "none")}
    while True:
        try:
            with urllib.request.urlopen(urllib.request.Request(url, body, headers)) as response:
                events = [line[6:] for line in response.read().split(b"\n") if line[6:7] == b"{"]
            return "".join(json.loads(e)["choices"][0]["delta"]["content"] for e in events)
        except urllib.error.HTTPError:
            raise
        except (OSError, http.client.HTTPException):
            time.sleep(0.1)


if __name__ == "__main__":
    conversation: list[str] = []
    for _ in range(int(sys.argv[2])):
        word = ask(f"{sys.argv[1]}/llm/v1/chat/completions", conversation)
        with open("/steps", "a") as steps:
            print(word, file=steps)
        # Like the output of a real tool, this differs in a second run.
        conversation.append(f"{word} {time.time_ns()}")
    print(open("/steps").read(), end="")
