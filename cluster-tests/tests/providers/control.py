"""Lets the programs inside a sandbox steer `server.py`, through the model proxy."""

import hashlib
import os
import time
import urllib.request
from collections.abc import Callable

PROXY = os.environ.get("TIDEPOOL_MODEL_PROXY", "")
# A client gives up after so long. Only a failing test waits for it.
PATIENCE_SECONDS = 120


def send_control(action: str, tag: str) -> int:
    with urllib.request.urlopen(f"{PROXY}/openai/control/{action}?tag={tag}") as response:
        return int(response.read())


def count_generations(tag: str) -> int:
    return send_control("count", tag)


def release(tag: str) -> None:
    send_control("release", tag)


def wait_until(is_done: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not is_done():
        assert time.monotonic() < end, "it never happened"
        time.sleep(0.05)


def hash_key(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()


def build_prompt(plan: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": f"PLAN {plan}"}]
