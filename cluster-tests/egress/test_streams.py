"""A plain network judges the model proxy: strict readers get the same events on both ways.

The SDKs of the providers are the readers of `cluster-tests/tests/providers`.
"""

import json
import time
from pathlib import Path

import pytest

from outside import HOST, PRIVATE

READERS = Path(__file__).with_name("stream_readers.py").read_text()
PLAIN = "--network --private-networks"
SERVER = f"--model-at {PRIVATE}:80"
SERVER_SENT = "text/event-stream"
# A slow stream outlasts the silence that its reader bears, and the proxy's wait with the head.
SLOW_EVENTS, SILENCE_S = 25, 15
# These events add up to 600 MB, which is more than the proxy's memory for a sandbox.
LARGE_EVENTS, LARGE_WORD = 500, " word" * 960


def frame_events(server, events):
    """Follows SGLang's `http_server.py`, vLLM's `api_server.py`, and llama.cpp's server."""
    if server.endswith("vllm-generate"):
        separator = b"\0" if server.startswith("old") else b"\n"
        return None, (event + separator for event in events)
    if server == "document":
        return "application/json", join_parts(b"[", (event + b"," for event in events), b"{}]")
    end = b"" if server == "llama-completion" else b"data: [DONE]\n\n"
    return SERVER_SENT, join_parts(b"", (b"data: " + event + b"\n\n" for event in events), end)


def join_parts(first, middle, last):
    yield from filter(None, [first])
    yield from middle
    yield from filter(None, [last])


def write_events(server, plan):
    count, word = (SLOW_EVENTS, " word") if plan == "slow" else (LARGE_EVENTS, LARGE_WORD)
    for number in range(1, count + 1):
        if server.endswith("generate"):
            # Each event repeats all text so far.
            yield b'{"text": "%s %d"}' % (word.encode() * number, number)
        elif server.endswith("chat"):
            call = {"index": 0, "function": {"arguments": str(number)}}
            delta = {"content": word} if number == 1 else {"tool_calls": [call]}
            yield json.dumps({"choices": [{"delta": delta}]}).encode()
        else:
            yield json.dumps({"choices": [{"text": str(number)}]}).encode()
        # This is the pace of the model, and no wait for an event.
        time.sleep(plan == "slow")


def serve_stream(handler, body):
    request = json.loads(body)
    events = write_events(request["server"], request["prompt"])
    kind, parts = frame_events(request["server"], events)
    handler.stream(kind, parts, lambda: None)


def start_readers(box, url, arguments):
    return box.start(["bash", "-c", f'exec python3 -Sc "$0" {url} {arguments}', READERS])


def read_summaries(command):
    result = command.wait()
    assert result.code == 0, result.stderr
    assert [one.kind for one in result.mask if one.kind != "host_freeze"] == []
    return json.loads(result.text)


@pytest.fixture(autouse=True)
def model(outside):
    outside.routes["llm"] = serve_stream


def test_slow_streams_have_the_same_events(create):
    chats = ["sglang-chat", "vllm-chat", "llama-chat"]
    agent = create(f"--agent other --model-url m=http://{HOST}")
    commands = [
        start_readers(create(PLAIN), f"http://{PRIVATE}", f"slow {SILENCE_S}"),
        start_readers(create(SERVER), f"http://{PRIVATE}", f"slow {SILENCE_S}"),
        # Its streams pass early, so the dump for a late request would wait for their end.
        start_readers(agent, "$TIDEPOOL_MODEL_PROXY/m", f"slow 100 {' '.join(chats)}"),
    ]
    plain, at_server, of_agent = map(read_summaries, commands)
    assert not [summary for summary in plain.values() if summary.startswith("failed")]
    assert at_server == plain
    assert of_agent == {name: plain[name] for name in chats}


def test_very_large_stream_has_the_same_events(host, create):
    boxes, arguments = [create(PLAIN), create(SERVER)], "large 300 sglang-generate"
    commands = [start_readers(box, f"http://{PRIVATE}", arguments) for box in boxes]
    plain, at_server = map(read_summaries, commands)
    assert plain["sglang-generate"].startswith(f"{LARGE_EVENTS + 1} ")
    assert at_server == plain
    assert host.cli("sandbox show", boxes[1].id)["activity"]["unprotected_answers"] == 1
