"""Cases with the OpenAI SDK. They run inside a sandbox; `mod.rs` names them as arguments."""

import json
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import openai

from control import PATIENCE_SECONDS, PROXY, build_prompt, count_generations, release, wait_until

OPTIONS: dict[str, Any] = {"api_key": "own", "max_retries": 0, "timeout": PATIENCE_SECONDS}
client = openai.OpenAI(**OPTIONS)


def open_chat(plan: str, via: openai.OpenAI = client, model: str = "m", **fields: Any) -> Any:
    messages = build_prompt(plan)
    return via.chat.completions.create(model=model, messages=messages, stream=True, **fields)


def ask_chat(plan: str, via: openai.OpenAI = client, model: str = "m") -> str:
    response = via.chat.completions.create(model=model, messages=build_prompt(plan))
    return response.choices[0].message.content


def read_text(stream: Any) -> str:
    return next(c.choices[0].delta.content for c in stream if c.choices)


def read_chat(stream: Any) -> list[str]:
    """Reads a whole stream, checks its tool call, and returns the fields of its text."""
    text = read_text(stream)
    calls = [c.choices[0].delta.tool_calls for c in stream]
    arguments = "".join(call[0].function.arguments or "" for call in calls if call)
    assert json.loads(arguments) == {"command": "ls"}, arguments
    return text.split("|")


def read_response(events: Any) -> list[str]:
    response = next(e.response for e in events if e.type == "response.completed")
    return response.output_text.split("|")


def catch(kind: type[Exception], action: Callable[[], object]) -> Any:
    try:
        action()
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__}")


def own_responses() -> None:
    streams = [open_chat("tag=seeds", seed=seed) for seed in range(5)]
    assert [read_chat(stream)[0] for stream in streams] == list("01234")
    create = client.responses.create
    streams = [create(model="m", input="hi", conversation=c, stream=True) for c in "abcd"]
    assert [read_response(stream)[1] for stream in streams] == list("abcd")
    streams = [open_chat("tag=equal") for _ in range(4)]
    assert len({read_chat(stream)[-1] for stream in streams}) == 4


def run_at_once(count: int, tag: str) -> None:
    """No stream ends before all have their text, so one that waits for another waits for ever."""
    begun = threading.Barrier(count, lambda: release(tag), PATIENCE_SECONDS)

    def sample(seed: int) -> str:
        stream = open_chat(f"tag={tag}&hold", model=tag, seed=seed)
        text = read_text(stream)
        begun.wait()
        assert list(stream)[-1].choices[0].finish_reason == "tool_calls"
        return text.split("|")[0]

    with ThreadPoolExecutor(count) as pool:
        assert list(pool.map(sample, range(count))) == [str(seed) for seed in range(count)]


def pooled_connections() -> None:
    run_at_once(100, "pool")


def connection_limit() -> None:
    """Needs a daemon with a short limit for idle connections."""

    def is_refused() -> bool:
        try:
            with openai.OpenAI(**OPTIONS) as fresh:
                fresh.get(f"{PROXY}/openai/control/count?tag=x", cast_to=object)
        except openai.InternalServerError as error:
            assert error.status_code == 503 and "limit of 1024 connections" in error.message
            return True
        return False

    idle: list[socket.socket] = []

    def fill() -> bool:
        idle.extend(socket.create_connection(("127.0.0.1", 7422)) for _ in range(103))
        return len(idle) > 1024 and is_refused()

    wait_until(fill)
    wait_until(lambda: not is_refused())
    assert idle[0].recv(1) == b""


def requests_beside_a_long_stream() -> None:
    long = open_chat("tag=long&hold")
    read_text(long)
    for _ in range(3):
        assert read_chat(open_chat("tag=short"))[2] == "short"
        assert "|short|" in ask_chat("tag=short")
    release("long")
    list(long)


def abandoned_responses() -> None:
    # The retry comes while the model still writes.
    with open_chat("tag=running&hold") as first:
        text = read_text(first)
    # A request in between lets the proxy notice the closed connection.
    ask_chat("tag=between")
    retry = open_chat("tag=running&hold")
    release("running")
    assert "|".join(read_chat(retry)) == text
    assert count_generations("running") == 1
    assert "|".join(read_chat(open_chat("tag=running&hold"))) != text, "it is given out once"

    # The client gives up before the first byte, and the model finishes meanwhile.
    impatient = client.with_options(timeout=1)
    catch(openai.APITimeoutError, lambda: ask_chat("tag=ended&hold&silent", impatient))
    wait_until(lambda: count_generations("ended") == 1)
    release("ended")
    ask_chat("tag=between&silent&seconds=0.5")
    assert "|ended|" in ask_chat("tag=ended&hold&silent")
    assert count_generations("ended") == 1

    # A model that hangs is asked anew by the second retry.
    for _ in range(3):
        catch(openai.APITimeoutError, lambda: ask_chat("tag=hung&hold&silent", impatient))
    wait_until(lambda: count_generations("hung") >= 2)
    release("hung")


def large_responses() -> None:
    assert "|large|" in ask_chat("tag=large&mib=33")
    assert "|large|" in "|".join(read_chat(open_chat("tag=large&mib=33")))


def websocket_mode() -> None:
    via = openai.OpenAI(base_url=f"{PROXY}/socket/v1", **OPTIONS)
    with via.responses.connect() as connection:
        for conversation in "ab":
            connection.response.create(model="socket", input="hi", conversation=conversation)
            assert read_response(connection)[1] == conversation
        connection.response.create(model="socket", input="PLAN tag=lane&hold", stream_id="slow")
        connection.response.create(model="socket", input="PLAN tag=quick", stream_id="quick")
        events = []
        # The model sends one keep-alive before the call. Later ones stand in for held events.
        while [e.type for e in events].count("keepalive") < 3 or not any(
            e.type == "response.completed" for e in events
        ):
            events.append(connection.recv())
        assert read_response(events)[2] == "quick"
        items = [e.item.type for e in events if hasattr(e, "item") and e.stream_id == "slow"]
        assert "function_call" not in items, items
        release("lane")
        assert read_response(connection)[2] == "lane"


def compatible_servers() -> None:
    azure = openai.AzureOpenAI(api_version="2025-04-01-preview", **OPTIONS)
    assert read_chat(open_chat("tag=azure", azure, "azure-chat"))[2] == "azure"
    events = azure.responses.create(model="azure-responses", input="PLAN tag=azure", stream=True)
    assert read_response(events)[2] == "azure"
    for model, path in [
        ("openrouter", "openrouter/v1"),
        ("litellm", "openai"),
        ("vllm", "openai/v1"),
    ]:
        via = openai.OpenAI(base_url=f"{PROXY}/{path}", **OPTIONS)
        assert read_chat(open_chat("tag=stream", via, model))[2] == "stream"
        assert "|document|" in ask_chat("tag=document&seconds=2.5", via, model)


def unrecognized_request() -> None:
    assert client.completions.create(model="m", prompt="hi").choices[0].text == "/v1/completions"


def egress_proxy() -> None:
    def ask(service: str) -> str:
        via = openai.OpenAI(base_url=f"{PROXY}/{service}/v1", **OPTIONS)
        return ask_chat("tag=remote", via, "remote")

    assert "|remote|" in ask("remote")
    for service, cause in [("forbidden", "opens no tunnel"), ("misnamed", "certificate")]:
        error = catch(openai.APIStatusError, lambda service=service: ask(service))
        assert error.status_code == 502 and cause in error.message, error


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
