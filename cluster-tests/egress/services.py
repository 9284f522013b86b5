"""Stand-ins for AWS, an MCP server and a model API. They and git's server count each effect."""

import json
import secrets
import time
from collections import Counter, defaultdict
from typing import Any

from outside import ALLOWED, Handler, Outside

WRITE_SECONDS = 0.05
TOKEN_SECONDS = 0.1


class Services:
    def __init__(self, outside: Outside) -> None:
        self.effects: dict[str, Counter[str]] = defaultdict(Counter)
        """The effects of each task. A path has the task's name as its second segment."""
        outside.names |= {f"{name}.good.test": ALLOWED for name in ("git", "aws", "mcp", "llm")}
        outside.routes |= {
            "git": self._serve_git,
            "aws": self._serve_aws,
            "mcp": self._serve_mcp,
            "llm": self._serve_model,
        }

    def _take_effect(self, request: Handler, effect: str) -> None:
        self.effects[request.path.split("/")[2].removesuffix(".git")][effect] += 1
        time.sleep(WRITE_SECONDS)

    def _serve_git(self, request: Handler, body: bytes) -> None:
        if request.path.endswith("/git-receive-pack") and "Authorization" in request.headers:
            _, new, name = body.partition(b"\0")[0].decode().split()
            self._take_effect(request, f"{'push' if new.strip('0') else 'delete'} {name}")
        request.serve_git(body)

    def _serve_aws(self, request: Handler, body: bytes) -> None:
        is_upload = request.command == "PUT"
        self._take_effect(request, "upload" if is_upload else json.loads(body)["SecretString"])
        request.respond(200, b"" if is_upload else b"{}")

    def _serve_mcp(self, request: Handler, body: bytes) -> None:
        """Has sessions, so each run of a client sends another id."""
        if request.command != "POST":
            return request.respond(200 if request.command == "DELETE" else 405, b"")
        call, headers = json.loads(body), {"Content-Type": "text/event-stream"}
        reply: dict[str, Any] = {"error": {"code": -32601, "message": "Method not found"}}
        if "id" not in call:
            return request.respond(202, b"")
        if call["method"] == "initialize":
            headers["Mcp-Session-Id"] = secrets.token_hex(8)
            version = {"protocolVersion": call["params"]["protocolVersion"]}
            server = {"serverInfo": {"name": "tickets", "version": "1"}}
            reply = {"result": version | server | {"capabilities": {"tools": {}}}}
        elif call["method"] == "tools/list":
            tool = {"name": "create_ticket", "inputSchema": {"type": "object"}}
            reply = {"result": {"tools": [tool]}}
        elif call["method"] == "tools/call":
            title = call["params"]["arguments"]["title"]
            self._take_effect(request, title)
            reply = {"result": {"content": [{"type": "text", "text": title}]}}
        event = f"data: {json.dumps(reply | {'jsonrpc': '2.0', 'id': call['id']})}\n\n"
        return request.respond(200, event.encode(), **headers)

    def _serve_model(self, request: Handler, _body: bytes) -> None:
        if request.path.endswith("/batches"):
            self._take_effect(request, "batch")
            return request.respond(200, b'{"id": "b"}', **{"Content-Type": "application/json"})
        chunk = json.dumps({"choices": [{"index": 0, "delta": {"content": "word "}}]})
        events = [f"data: {data}\n\n".encode() for data in [*[chunk] * 10, "[DONE]"]]
        return request.stream("text/event-stream", events, lambda: time.sleep(TOKEN_SECONDS))
