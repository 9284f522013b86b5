"""Runs in a sandbox, before a test's own lines: a client of a model, with a choice of retries."""

import http.client
import json
import sys
import time
import urllib.request


def ask(
    text: str = "hi",
    retries: int = 0,
    timeout: float | None = None,
    path: str = "/v1/chat/completions",
    headers: dict[str, str] | None = None,
    **more: object,
) -> str:
    """Prints and returns the model's word, or `lost`."""
    body = json.dumps({"model": "m", "messages": [text], **more}).encode()
    request = urllib.request.Request(f"{sys.argv[1]}/llm{path}", body, headers or {})
    word = "lost"
    for _ in range(retries + 1):
        try:
            with urllib.request.urlopen(request, timeout=timeout) as response:
                word = response.read().split()[-1].decode()
            break
        except (OSError, http.client.HTTPException):
            time.sleep(0.2)
    print(word, flush=True)
    return word
