"""The responses of `server.py` in the format of each API: a text, and then one tool call."""

import base64
import json
import struct
import zlib
from dataclasses import dataclass
from typing import Any

Event = dict[str, Any]
ARGUMENTS = {"command": "ls"}


@dataclass
class Reply:
    """A response as one document and as a stream, which may pause between `first` and `rest`."""

    document: Event
    first: list[Event]
    # Sent again and again during the pause.
    filler: Event
    rest: list[Event]


def build_anthropic(text: str) -> Reply:
    call = {"type": "tool_use", "id": "t", "name": "bash", "input": {}}
    usage = {"input_tokens": 1, "output_tokens": 1}
    message = {"id": "m", "type": "message", "role": "assistant", "model": "m", "usage": usage}
    content = [{"type": "text", "text": text}, call | {"input": ARGUMENTS}]

    def block(kind: str, index: int, **fields: Any) -> Event:
        return {"type": f"content_block_{kind}", "index": index, **fields}

    arguments = {"type": "input_json_delta", "partial_json": json.dumps(ARGUMENTS)}
    first = [
        {"type": "message_start", "message": message | {"content": []}},
        block("start", 0, content_block={"type": "text", "text": ""}),
        block("delta", 0, delta={"type": "text_delta", "text": text}),
        block("stop", 0),
        block("start", 1, content_block=call),
    ]
    rest = [
        block("delta", 1, delta=arguments),
        block("stop", 1),
        {"type": "message_delta", "delta": {"stop_reason": "tool_use"}, "usage": usage},
        {"type": "message_stop"},
    ]
    return Reply(message | {"content": content}, first, {"type": "ping"}, rest)


def build_chat(text: str) -> Reply:
    def chunk(reason: str | None = None, **delta: Any) -> Event:
        choice = {"index": 0, "delta": delta, "finish_reason": reason}
        return {"id": "c", "object": "chat.completion.chunk", "choices": [choice]}

    def add_arguments(arguments: str) -> Event:
        return chunk(tool_calls=[{"index": 0, "function": {"arguments": arguments}}])

    call = {"index": 0, "id": "t", "type": "function", "function": {"name": "bash"}}
    message = {"role": "assistant", "content": text}
    # Azure begins without choices, and vLLM sends an empty list of calls.
    first = [chunk() | {"choices": []}, chunk(**message, tool_calls=[]), chunk(tool_calls=[call])]
    rest = [add_arguments(json.dumps(ARGUMENTS)), chunk("tool_calls")]
    return Reply({"choices": [{"index": 0, "message": message}]}, first, add_arguments(" "), rest)


def build_responses(text: str) -> Reply:
    part = {"type": "output_text", "text": text, "annotations": []}
    message = {"type": "message", "id": "m", "role": "assistant", "content": [part]}
    call = {"type": "function_call", "call_id": "t", "name": "bash", "arguments": ""}
    done = call | {"arguments": json.dumps(ARGUMENTS)}
    response = {"id": "r", "object": "response", "status": "completed", "output": [message, done]}
    keep_alive = {"type": "keepalive"}
    first = [
        {"type": "response.created", "response": response | {"output": []}},
        keep_alive,
        {"type": "response.output_item.added", "output_index": 0, "item": message},
        {"type": "response.output_item.added", "output_index": 1, "item": call},
    ]
    rest = [
        {"type": "response.output_item.done", "output_index": 1, "item": done},
        {"type": "response.completed", "response": response},
    ]
    return Reply(response, first, keep_alive, rest)


def build_gemini(text: str) -> Reply:
    def chunk(*parts: Event, **fields: str) -> Event:
        return {"candidates": [{"content": {"role": "model", "parts": parts}, **fields}]}

    call = {"functionCall": {"name": "bash", "args": ARGUMENTS}}
    first = [chunk({"text": text}), chunk(call)]
    return Reply(chunk({"text": text}, call), first, chunk(), [chunk(finishReason="STOP")])


def build_interactions(text: str) -> Reply:
    def step(kind: str, index: int, **fields: Any) -> Event:
        return {"event_type": f"step.{kind}", "index": index, **fields}

    def add_arguments(arguments: str) -> Event:
        return step("delta", 1, delta={"type": "arguments_delta", "arguments": arguments})

    part = {"type": "text", "text": text}
    interaction = {"id": "i", "status": "requires_action"}
    first = [
        {"event_type": "interaction.created", "interaction": {"id": "i", "status": "in_progress"}},
        step("start", 0, step={"type": "model_output"}),
        step("delta", 0, delta=part),
        step("stop", 0),
        step("start", 1, step={"type": "function_call", "id": "t", "name": "b", "arguments": {}}),
    ]
    rest = [
        add_arguments(json.dumps(ARGUMENTS)),
        step("stop", 1),
        {"event_type": "interaction.completed", "interaction": interaction},
    ]
    steps = [{"type": "model_output", "content": [part]}]
    return Reply(interaction | {"steps": steps}, first, add_arguments(" "), rest)


def build_converse(text: str) -> Reply:
    def add(index: int, **delta: Any) -> Event:
        return {"contentBlockDelta": {"contentBlockIndex": index, "delta": delta}}

    call = {"toolUse": {"toolUseId": "t", "name": "bash"}}
    first = [
        {"messageStart": {"role": "assistant"}},
        add(0, text=text),
        {"contentBlockStart": {"contentBlockIndex": 1, "start": call}},
    ]
    rest = [
        add(1, toolUse={"input": json.dumps(ARGUMENTS)}),
        {"messageStop": {"stopReason": "tool_use"}},
    ]
    document = {"output": {"message": {"role": "assistant", "content": [{"text": text}]}}}
    return Reply(document, first, add(1, toolUse={"input": " "}), rest)


def encode_server_sent(event: Event) -> bytes:
    name = event.get("type") or event.get("event_type")
    return ((f"event: {name}\n" if name else "") + f"data: {json.dumps(event)}\n\n").encode()


def encode_aws_frame(event: Event) -> bytes:
    """Encodes an event of Converse, or wraps one of Anthropic as InvokeModel does."""
    if "type" in event:
        event = {"chunk": {"bytes": base64.b64encode(json.dumps(event).encode()).decode()}}
    ((kind, fields),) = event.items()
    headers = b""
    for name, value in [(b":message-type", b"event"), (b":event-type", kind.encode())]:
        headers += bytes([len(name)]) + name + struct.pack(">BH", 7, len(value)) + value
    payload = json.dumps(fields).encode()
    frame = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
    frame += struct.pack(">I", zlib.crc32(frame)) + headers + payload
    return frame + struct.pack(">I", zlib.crc32(frame))
