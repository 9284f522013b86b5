"""A stand-in for all providers and for an egress proxy, on the loopback. `mod.rs` starts it.

It writes its private CA to the directory in its argument, and prints its two ports: one for HTTP
and CONNECT, one for WebSockets. The prompt of a request is its plan, `PLAN tag=a&seconds=2`:

  tag      names the request for `GET /control/ACTION?tag=`, which counts or releases it
  hold     the stream pauses within its tool call until the tag is released
  seconds  it pauses at least so long
  silent   no byte is sent before the pause
  mib      the response is padded to this size
  quote    the response is an error that quotes the request's key

The text of a response is `SEED|CONVERSATION|TAG|HASH OF THE KEY|NUMBER OF THE GENERATION`.
"""

import contextlib
import hashlib
import itertools
import json
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from websockets.sync.server import ServerConnection, serve

import formats
from formats import Event, Reply

REMOTE_HOST = "model.test"
PROXY_LOGIN = "Basic dXNlcjpwYXNz"  # user:pass
FILLER_SECONDS = 0.2
BUILDERS: list[tuple[str, Callable[[str], Reply]]] = [
    (
        r"/v1/messages|/model/[^/]+/invoke.*|/v1/projects/.*:(streamR|r)awPredict",
        formats.build_anthropic,
    ),
    (r"(/api/v1|/v1|/openai/deployments/[^/]+)?/chat/completions", formats.build_chat),
    (r"(/v1|/openai)/responses", formats.build_responses),
    (r"/v1(beta)?/models/.*:(streamG|g)enerateContent", formats.build_gemini),
    (r"/v1(beta)?/interactions", formats.build_interactions),
    (r"/model/[^/]+/converse(-stream)?", formats.build_converse),
]

generations = itertools.count()
asked: Counter[str] = Counter()
released: set[str] = set()
lock = threading.Lock()


class Generation:
    """The plan of one request, and the text of its response."""

    def __init__(self, body: str, headers: Any) -> None:
        request = json.loads(body)
        found = re.search(r'PLAN ([^"]*)', body)
        self.plan = dict(parse_qsl(found[1] if found else "", keep_blank_values=True))
        self.tag = self.plan.get("tag", "")
        names = ["authorization", "x-api-key", "api-key", "x-goog-api-key"]
        self.key = "".join(headers.get(name, "") for name in names).removeprefix("Bearer ")
        key_hash = hashlib.sha256(self.key.encode()).hexdigest()
        with lock:
            asked[self.tag] += 1
            fields = [request.get("seed"), request.get("conversation"), self.tag, key_hash]
            self.text = "|".join(map(str, [*fields, next(generations)]))
        self.padding = [{"padding": "x" * (1 << 20)}] * int(self.plan.get("mib", 0))

    def pause(self) -> Iterator[None]:
        end = time.monotonic() + float(self.plan.get("seconds", 0))
        while time.monotonic() < end or ("hold" in self.plan and self.tag not in released):
            time.sleep(FILLER_SECONDS)
            yield

    def stream(self, reply: Reply) -> Iterator[Event]:
        yield from reply.first
        yield from (reply.filler for _ in self.pause())
        yield from (reply.filler | padding for padding in self.padding)
        yield from reply.rest


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def handle(self) -> None:
        # Tests hang up on purpose.
        with contextlib.suppress(OSError):
            super().handle()

    def send_document(self, status: int, document: Any) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def send_stream(self, kind: str, parts: Iterator[bytes]) -> None:
        self.send_response(200)
        self.send_header("content-type", kind)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for part in itertools.chain(parts, [b""]):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(part), part))

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        tag = dict(parse_qsl(url.query))["tag"]
        if url.path == "/control/release":
            released.add(tag)
        self.send_document(200, asked[tag])

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        path, generation = urlsplit(self.path).path, Generation(body, self.headers)
        build = next((build for pattern, build in BUILDERS if re.fullmatch(pattern, path)), None)
        if "quote" in generation.plan:
            return self.send_document(401, {"error": {"message": f"bad key {generation.key}"}})
        if build is None or "count-tokens" in path:
            return self.send_document(200, {"choices": [{"text": path}], "input_tokens": 7})
        if "silent" in generation.plan:
            list(generation.pause())
        reply = build(generation.text)
        if path.endswith("-stream"):
            frames = map(formats.encode_aws_frame, generation.stream(reply))
            self.send_stream("application/vnd.amazon.eventstream", frames)
        elif json.loads(body).get("stream") or ":stream" in path:
            events = map(formats.encode_server_sent, generation.stream(reply))
            end = [b"data: [DONE]\n\n"] if build is formats.build_chat else []
            self.send_stream("text/event-stream", itertools.chain(events, end))
        elif path.startswith("/api/"):
            # OpenRouter sends white space until the document is ready.
            spaces = (b" \n" for _ in generation.pause())
            document = [json.dumps(reply.document).encode()]
            self.send_stream("application/json", itertools.chain(spaces, document))
        else:
            self.send_document(200, reply.document | {"padding": generation.padding})

    def do_CONNECT(self) -> None:
        """Is the only way to REMOTE_HOST, and serves that host itself inside the tunnel."""
        if self.headers["proxy-authorization"] != PROXY_LOGIN:
            return self.send_document(407, "log in")
        if self.path not in [f"{REMOTE_HOST}:443", f"other.{REMOTE_HOST}:443"]:
            return self.send_document(403, "forbidden")
        self.send_response(200)
        self.end_headers()
        self.close_connection = True
        with tls.wrap_socket(self.connection.dup(), server_side=True) as tunnel:
            Handler(tunnel, self.client_address, self.server)


def handle_websocket(client: ServerConnection) -> None:
    def respond(message: str) -> None:
        assert client.request is not None
        generation = Generation(message, client.request.headers)
        lane = {name: value for name, value in json.loads(message).items() if name == "stream_id"}
        for event in generation.stream(formats.build_responses(generation.text)):
            client.send(json.dumps(event | lane, indent=1))

    for message in client:
        threading.Thread(target=respond, args=[message], daemon=True).start()


def make_certificates(directory: str) -> ssl.SSLContext:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for arguments in [
        "-subj /CN=ca -keyout ca.key -out ca.pem",
        f"-subj /CN={REMOTE_HOST} -keyout host.key -out host.pem -CA ca.pem -CAkey ca.key "
        f"-addext subjectAltName=DNS:{REMOTE_HOST} -addext basicConstraints=CA:FALSE",
    ]:
        subprocess.run(f"{new} {arguments}".split(), cwd=directory, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{directory}/host.pem", f"{directory}/host.key")
    return context


class Server(ThreadingHTTPServer):
    request_queue_size = socket.SOMAXCONN


tls = make_certificates(sys.argv[1])
with Server(("127.0.0.1", 0), Handler) as http, serve(handle_websocket, "127.0.0.1", 0) as sockets:
    threading.Thread(target=sockets.serve_forever, daemon=True).start()
    print(http.server_port, sockets.socket.getsockname()[1], flush=True)
    http.serve_forever()
