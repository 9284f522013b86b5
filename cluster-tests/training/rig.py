"""A scripted model with the APIs of OpenAI and Anthropic, and the sandboxes of a framework."""

import json
import os
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpx

MODEL = "scripted"
Message = dict[str, Any]


def list_e2b_sandboxes() -> list[str]:
    url, key = os.environ["E2B_API_URL"], os.environ["E2B_API_KEY"]
    response = httpx.get(f"{url}/sandboxes", headers={"X-API-Key": key}, timeout=None)
    return [sandbox["sandboxID"] for sandbox in response.raise_for_status().json()]


def count_replies(messages: list[Message]) -> int:
    return sum(message["role"] == "assistant" for message in messages)


@contextmanager
def serve_model(
    reply: Callable[[list[Message]], Message], address: tuple[str, int] = ("127.0.0.1", 0)
) -> Iterator[str]:
    """Yields the URL of a model that answers each conversation with `reply(messages)`.

    The reply has the form of OpenAI's API, also if the request is in Anthropic's API.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond("application/json", json.dumps({"data": [{"id": MODEL}]}))

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            is_stream = request.get("stream", False)
            if "/messages" not in self.path:
                message = {"role": "assistant", **reply(request["messages"])}
                self.respond(*format_completion(message, is_stream))
            else:
                # Claude Code's side tasks have no tools.
                message = reply(request["messages"]) if request.get("tools") else {"content": "ok"}
                self.respond(*format_message(message, is_stream))

        def respond(self, content_type: str, body: str) -> None:
            # The client's host may have died.
            with suppress(ConnectionError):
                self.send_response(200)
                self.send_header("Content-Type", content_type)
                self.end_headers()
                self.wfile.write(body.encode())

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(address, Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{address[0]}:{server.server_port}/v1"
        finally:
            server.shutdown()


def format_message(reply: Message, is_stream: bool) -> tuple[str, str]:
    """Returns a reply in the form of Anthropic's API."""
    block: Message = {"type": "text", "text": reply.get("content")}
    empty: Message = block | {"text": ""}
    delta = {"type": "text_delta", "text": block["text"]}
    end = {"stop_reason": "end_turn", "stop_sequence": None}
    for call in reply.get("tool_calls", []):
        arguments = call["function"]["arguments"]
        empty = {"type": "tool_use", "id": call["id"], "name": "Bash", "input": {}}
        block = empty | {"input": json.loads(arguments)}
        delta = {"type": "input_json_delta", "partial_json": arguments}
        end["stop_reason"] = "tool_use"
    usage = {"input_tokens": 1, "output_tokens": 1}
    message: Message = {"id": f"msg_{uuid.uuid4().hex}", "type": "message", "role": "assistant"}
    message |= {"model": MODEL, "usage": usage}
    if not is_stream:
        return "application/json", json.dumps(message | end | {"content": [block]})
    events: list[Message] = [
        {"type": "message_start", "message": message | {"content": []}},
        {"type": "content_block_start", "index": 0, "content_block": empty},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": usage},
        {"type": "message_stop"},
    ]
    lines = (f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events)
    return "text/event-stream", "".join(lines)


def format_completion(message: Message, is_stream: bool) -> tuple[str, str]:
    choice = {"index": 0, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    body = {"id": "reply", "created": 0, "model": MODEL, "usage": usage}
    if is_stream:
        body |= {"object": "chat.completion.chunk", "choices": [choice | {"delta": message}]}
        return "text/event-stream", f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n"
    body |= {"object": "chat.completion", "choices": [choice | {"message": message}]}
    return "application/json", json.dumps(body)
