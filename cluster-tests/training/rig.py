"""A scripted model with OpenAI's API, and the sandboxes that a framework has created."""

import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
def serve_model(reply: Callable[[list[Message]], Message]) -> Iterator[str]:
    """Yields the URL of a model that answers each conversation with `reply(messages)`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond("application/json", json.dumps({"data": [{"id": MODEL}]}))

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            message = {"role": "assistant", **reply(request["messages"])}
            self.respond(*format_completion(message, request.get("stream", False)))

        def respond(self, content_type: str, body: str) -> None:
            self.send_response(200)
            self.send_header("Content-Type", content_type)
            self.end_headers()
            self.wfile.write(body.encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def format_completion(message: Message, is_stream: bool) -> tuple[str, str]:
    choice = {"index": 0, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    body = {"id": "reply", "created": 0, "model": MODEL, "usage": usage}
    if is_stream:
        body |= {"object": "chat.completion.chunk", "choices": [choice | {"delta": message}]}
        return "text/event-stream", f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n"
    body |= {"object": "chat.completion", "choices": [choice | {"message": message}]}
    return "application/json", json.dumps(body)
