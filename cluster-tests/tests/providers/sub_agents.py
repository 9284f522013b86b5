"""An agent with parallel sub-agents. It runs inside a sandbox, which `mod.rs` kills now and then.

Each sub-agent streams one response for each step, checks that it is its own, and logs it. Two twins
send equal requests. Its argument is the number of steps. The last step waits for its release.
"""

import http.client
import json
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from control import PROXY, build_prompt

STEPS = int(sys.argv[1])
SEEDS = {"a": 1, "b": 2, "c": 3, "twin-1": 4, "twin-2": 4}


def ask_model(seed: int, tag: str) -> str:
    # The pauses differ, so that the streams overlap in ever new ways.
    plan = f"tag={tag}&seconds={(seed + len(tag)) % 3 * 0.15}"
    if tag == "last":
        plan += "&hold"
    body = {"model": "m", "messages": build_prompt(plan), "seed": seed, "stream": True}
    url = f"{PROXY}/openai/v1/chat/completions"
    while True:
        try:
            response = urllib.request.urlopen(url, json.dumps(body).encode())
        except (OSError, http.client.HTTPException):
            time.sleep(0.05)
            continue
        # Like some real agents, this one does not survive half a response.
        lines = response.read().decode().splitlines()
        events = [line.removeprefix("data: ") for line in lines if line.startswith("data: ")]
        assert events[-1] == "[DONE]", events
        return json.loads(events[1])["choices"][0]["delta"]["content"]


def run_sub_agent(name: str) -> list[str]:
    generations = []
    for step in range(STEPS):
        # Each request is sent twice on purpose.
        tag = f"step-{step // 2}" if step < STEPS - 1 else "last"
        seed, _, answered_tag, _, generation = ask_model(SEEDS[name], tag).split("|")
        assert (int(seed), answered_tag) == (SEEDS[name], tag)
        generations.append(generation)
        with open(f"/workspace/{name}.log", "a") as log:
            print(step, seed, answered_tag, file=log)
    return generations


with ThreadPoolExecutor(len(SEEDS)) as pool:
    used = [number for numbers in pool.map(run_sub_agent, SEEDS) for number in numbers]
assert len(set(used)) == len(used), "two requests got the same response"
