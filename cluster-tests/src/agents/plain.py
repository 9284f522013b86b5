"""The smallest agent: asks its model, runs the command of the answer, and asks again.

`mod.rs` embeds it as the agent `other`. It goes on from its history file, if there is one.
"""

import http.client
import json
import os
import subprocess
import time
import urllib.request

HISTORY = "/root/history.json"
TOOLS = [{"type": "function", "function": {"name": "bash"}}]


def ask_model(messages):
    body = json.dumps({"model": "scripted", "messages": messages, "tools": TOOLS}).encode()
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body)
    for _ in range(600):
        try:
            return json.load(urllib.request.urlopen(request))["choices"][0]["message"]
        except (OSError, http.client.HTTPException):
            time.sleep(0.1)
    raise SystemExit("the model does not answer")


messages = json.load(open(HISTORY)) if os.path.exists(HISTORY) else []
while True:
    with open(HISTORY + ".new", "w") as history:
        json.dump(messages, history)
    os.rename(HISTORY + ".new", HISTORY)
    answer = ask_model(messages)
    if "tool_calls" not in answer:
        break
    command = json.loads(answer["tool_calls"][0]["function"]["arguments"])["command"]
    output = subprocess.run(command, shell=True, capture_output=True, text=True).stdout
    messages += [answer, {"role": "tool", "content": output}]
    print("step", len(messages) // 2, flush=True)
