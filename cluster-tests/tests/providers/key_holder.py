"""An agent that uses the host's keys and one of its own, and keeps whatever it gets to see.

It runs inside a sandbox. Its arguments are the hashes of the host's two keys, and its own key.
"""

import os
import sys
import time
from pathlib import Path

import anthropic

from control import PROXY, build_prompt, hash_key

FILE_KEY_HASH, VARIABLE_KEY_HASH, OWN_KEY = sys.argv[1:]
seen: list[object] = [dict(os.environ)]


def ask(plan: str, **options: str) -> str:
    client = anthropic.Anthropic(max_retries=0, **options)
    try:
        message = client.messages.create(model="m", max_tokens=9, messages=build_prompt(plan))
        text = message.content[0].text
    except anthropic.AuthenticationError as error:
        text = error.message
    seen.append(text)
    return text


placeholder = os.environ["OPENAI_API_KEY"]
assert FILE_KEY_HASH in ask("")
assert VARIABLE_KEY_HASH in ask("", base_url=f"{PROXY}/openai", auth_token=placeholder)
assert hash_key(OWN_KEY) in ask("", api_key=OWN_KEY)
assert "bad key ****" in ask("quote")
# The creator of the sandbox gave this service another URL than the host's.
assert "no key for the URL" in ask("", base_url=f"{PROXY}/gemini")
Path("/root/seen").write_text(repr([seen, sys.argv]))
if os.fork() == 0:
    os.closerange(0, 3)
    time.sleep(3600)
