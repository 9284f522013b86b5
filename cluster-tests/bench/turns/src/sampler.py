"""Reads streams that differ only in their seed, all at once, and prints the seconds that took.

`parallel.rs` embeds it. Its arguments are the model's port and the number of streams.
"""

import http.client
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

PORT, STREAMS = int(sys.argv[1]), int(sys.argv[2])
TOOLS = [{"type": "function", "function": {"name": "bash"}}]


def read_stream(seed: int) -> bytes:
    request = {"model": "scripted", "messages": [], "tools": TOOLS, "stream": True, "seed": seed}
    connection = http.client.HTTPConnection("127.0.0.1", PORT)
    connection.request("POST", "/openai/v1/chat/completions", json.dumps(request))
    return connection.getresponse().read()


with ThreadPoolExecutor(STREAMS) as pool:
    start = time.monotonic()
    bodies = list(pool.map(read_stream, range(STREAMS)))
    seconds = time.monotonic() - start
if not all(body.endswith(b"data: [DONE]\n\n") for body in bodies):
    sys.exit("a stream is incomplete")
print(seconds)
