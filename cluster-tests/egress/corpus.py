"""Odd but real HTTP, for `test_corpus.py`. Run as a program in a sandbox, it is the client.

A case has the bytes of a request and of its response. A link names a public report of that kind.
"""

import http.client
import io
import json
import socket
import ssl
import sys
from contextlib import suppress
from typing import Any, NamedTuple

NAME, PORTS = "api.good.test", {"plain": 8080, "tls": 8443}
OK = b"HTTP/1.1 200 OK\r\n"
SIZED = b"Content-Length: 2\r\n\r\nok"
CHUNKED = b"Transfer-Encoding: chunked\r\n"
CHUNKS = b"\r\n2\r\nok\r\n0\r\n\r\n"
LARGE = b"0123456789abcdef" * (1 << 19)


class Case(NamedTuple):
    request: bytes
    response: bytes = OK + SIZED
    ending: str = "keep"
    """After its response, the server may `close`, `cut` TLS without the alert, or `echo` a line."""
    is_early: bool = False
    """The server responds before it reads the body."""
    note: str = ""
    """A rule asks for a difference, and the user gets this note."""


def build(start: bytes, headers: bytes = b"", body: bytes = b"") -> bytes:
    return b"%s HTTP/1.1\r\nHost: %s\r\n%s\r\n%s" % (start, NAME.encode(), headers, body)


def post(headers: bytes = b"", body: bytes = b"data", target: bytes = b"/") -> bytes:
    return build(b"POST " + target, headers + b"Content-Length: %d\r\n" % len(body), body)


def get(headers: bytes = b"") -> bytes:
    return build(b"GET /", headers)


SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n"
REFUSAL = b"HTTP/1.1 401 Unauthorized\r\nConnection: close\r\n" + SIZED
REQUESTS = {
    "angles and quotes": Case(build(b'GET /s?q=stars:>1000&l=<a>&u=up{job="web"}')),
    "marks in a path": Case(build(b"GET /a`b/<c>/[d]|e^f\\g/{h}")),
    "marks in a write": Case(post(target=b'/`a`?q="b">c')),
    "UTF-8 target": Case(build("GET /größe?€".encode())),
    "Latin-1 target": Case(build(b"GET /gr\xf6\xdfe?\xa4")),
    "broken escapes": Case(build(b"GET /100%?a=%zz&b=%")),
    "dots and slashes": Case(build(b"GET //a/.././/b/%2e%2e;c=d?")),
    "fragment": Case(build(b"GET /a#b")),
    "long target": Case(build(b"GET /?" + b"a" * 30_000)),
    "absolute target": Case(build(b"GET http://api.good.test/a?b>c")),
    "asterisk": Case(build(b"OPTIONS *")),
    "WebDAV": Case(build(b"PROPFIND /", b"Depth: 1\r\nContent-Length: 4\r\n", b"<a/>")),
    "method with a hyphen": Case(build(b"VERSION-CONTROL /")),
    "HTTP/1.0": Case(get().replace(b"1.1", b"1.0"), b"HTTP/1.0 200 OK\r\n\r\nok", "close"),
    "line feeds alone": Case(get().replace(b"\r", b"")),
    "empty line first": Case(b"\r\n" + get()),
    "order and case": Case(get(b"x-b: 1\r\nSOAPAction: 2\r\nX-B: 3\r\nx_c:4\r\nX-Empty:\r\n")),
    "many headers": Case(get(b"".join(b"X-%d: a\r\n" % n for n in range(300)))),
    "long cookie": Case(get(b"Cookie: a=" + b"b" * 60_000 + b"\r\n")),
    "bytes in a header": Case(get(b"X-Name: J\xf6rg \x01\x7f\r\n")),
    "folded request header": Case(get(b"X-A: a\r\n\tb\r\n")),
    "GET with a body": Case(build(b"GET /_search", b"Content-Length: 2\r\n", b"{}")),
    "POST without a length": Case(build(b"POST /")),
    "chunked upload": Case(build(b"PUT /", CHUNKED, b"2;a=b\r\nda\r\n02 \r\nta\r\n0\r\n\r\n")),
    "empty chunked upload": Case(build(b"POST /", CHUNKED, b"0\r\n\r\n")),
    "request trailer": Case(build(b"PUT /", CHUNKED, b"1\r\na\r\n0\r\nx-sum: 1\r\n\r\n")),
    "large upload": Case(post(body=LARGE)),
    "expectation": Case(post(b"Expect: 100-continue\r\n")),
    "upload refused early": Case(post(body=LARGE), REFUSAL, "close", is_early=True),
    "pipeline": Case(get() + post() + b"\r\n" + get()),
    "WebSocket": Case(get(b"Upgrade: WebSocket\r\n"), SWITCH % b"websocket", "echo"),
    "kubectl exec": Case(post(b"Upgrade: SPDY/3.1\r\n", b""), SWITCH % b"SPDY/3.1", "echo"),
    "declined upgrade": Case(post(b"Connection: Upgrade\r\nUpgrade: tcp\r\n")),
    "h2c": Case(get(b"Connection: Upgrade\r\nUpgrade: h2c\r\n"), note="offer to upgrade to h2c"),
    # https://github.com/mitmproxy/mitmproxy/issues/4799
    "request with two framings": Case(
        build(b"POST /", b"Content-Length: 3\r\n" + CHUNKED, CHUNKS[2:]),
        note="without its Content-Length",
    ),
    "space in a target": Case(build(b"GET /a b"), note="a space in its target"),
    "hidden framing": Case(
        build(b"POST /", b"Transfer-Encoding : chunked\r\n"), note="a space before the colon"
    ),
}
RESPONSES = {
    "many cookies": (OK + b"Set-Cookie: a=b\r\n" * 120 + SIZED, "keep"),
    "long header": (OK + b"Content-Security-Policy: " + b"a" * 60_000 + b"\r\n" + SIZED, "keep"),
    "folded header": (OK + b"X-A: a\r\n b\r\n" + SIZED, "keep"),
    "space before a colon": (OK + b"X-A : a\r\n" + SIZED, "close"),
    "space in a name": (OK + b"X Powered By: a\r\n" + SIZED, "close"),
    # https://github.com/curl/curl/issues/11802
    "line without a colon": (OK + OK + SIZED, "close"),
    # https://github.com/bitfocus/companion-module-generic-http/issues/83
    "control character": (OK + b"Set-Cookie: a=\x01\xff\r\n" + SIZED, "keep"),
    "line feeds": (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok", "keep"),
    "no reason": (b"HTTP/1.1 200\r\n" + SIZED, "keep"),
    "own reason": (b"HTTP/1.1  999 Zugriff  verwehrt \xfc\r\n" + SIZED, "keep"),
    "stream of a radio": (b"ICY 200 OK\r\nicy-name: a\r\n\r\nok", "close"),
    # https://github.com/envoyproxy/envoy/issues/3648
    "length twice": (OK + b"Content-Length: 2\r\n" + SIZED, "keep"),
    # https://github.com/hyperium/hyper/issues/2569
    "length that is no number": (OK + b"Content-Length: 5O\r\n\r\nok", "close"),
    # https://github.com/curl/curl/pull/7147
    "negative length": (OK + b"Content-Length: -1\r\n\r\nok", "close"),
    # https://github.com/envoyproxy/envoy/issues/9016
    "length and chunks": (OK + b"Content-Length: 9\r\n" + CHUNKED + CHUNKS, "keep"),
    # https://github.com/mitmproxy/mitmproxy/issues/5423
    "chunked twice": (OK + CHUNKED * 2 + CHUNKS, "keep"),
    # https://github.com/reactphp/http-client/issues/115
    "loose chunks": (OK + CHUNKED + b"\r\n1  \r\no\r\n01;a\nk\r\n0\r\n\r\n", "keep"),
    "chunks in HTTP/1.0": (b"HTTP/1.0 200 OK\r\n" + CHUNKED + CHUNKS, "close"),
    "no last line": (OK + CHUNKED + CHUNKS[:-2], "close"),
    "identity": (OK + b"Transfer-Encoding: identity\r\n" + SIZED, "keep"),
    "charset as encoding": (OK + b"Content-Encoding: UTF-8\r\n" + SIZED, "keep"),
    "empty encoding": (OK + b"Content-Encoding:\r\n" + SIZED, "keep"),
    "stored upload of S3": (OK + b"Content-Encoding: aws-chunked\r\n" + SIZED, "keep"),
    "not modified": (b"HTTP/1.1 304 x\r\nContent-Encoding: gzip\r\n" + SIZED[:-2], "keep"),
    "no content": (b"HTTP/1.1 204 x\r\n" + SIZED[:-2], "keep"),
    "early hints": (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + SIZED, "keep"),
    "unasked continue": (b"HTTP/1.1 100 Continue\r\n\r\n" + OK + SIZED, "keep"),
    "end by close": (OK + b"\r\nok", "close"),
    "end without the alert": (OK + b"\r\nok", "cut"),
    "short body": (OK + b"Content-Length: 9\r\n\r\nok", "close"),
    "broken chunks": (OK + CHUNKED + b"\r\n2\r\nok\r\n", "cut"),
    "large download": (OK + b"Content-Length: %d\r\n\r\n" % len(LARGE) + LARGE, "keep"),
}
CASES = REQUESTS | {
    f"{name}, {method}": Case(request, response, ending)
    for name, (response, ending) in RESPONSES.items()
    for method, request in [("GET", get()), ("POST", post())]
}
CASES |= {
    "HEAD": Case(build(b"HEAD /"), OK + b"Content-Encoding: gzip\r\n" + SIZED[:-2]),
    "response trailer": Case(get(), OK + CHUNKED + CHUNKS[:-2] + b"grpc-status: 0\r\n\r\n"),
    "HTTP/0.9": Case(get(), b"hello\n", "close"),
    "hang-up": Case(get(), b"", "close"),
}


class Recorder(io.BufferedReader):
    """Gives `http.client` a stream that outlives a response, and keeps the lines that it reads."""

    lines: list[bytes]

    def makefile(self, mode: str) -> "Recorder":
        self.lines = []
        return self

    def readline(self, size: int | None = -1, /) -> bytes:
        self.lines.append(super().readline(size))
        return self.lines[-1]

    def close(self) -> None:
        pass


def read_response(stream: Any, method: str) -> list[Any]:
    """Returns the lines of the heads and the trailers, the body's summary, and any error."""
    response, body, error = http.client.HTTPResponse(stream, method=method), bytearray(), ""
    head_lines = None
    try:
        response.begin()
        head_lines = len(stream.lines)
        while part := response.read1():
            body += part
    except (OSError, http.client.HTTPException) as failure:
        error = type(failure).__name__
    # Chunks may have other sizes on each way.
    trailers = [line for line in stream.lines[head_lines:] if b":" in line]
    lines = [
        line.rstrip(b"\r\n").decode("latin-1") for line in stream.lines[:head_lines] + trailers
    ]
    seen = [lines, summarize(bytes(body)), response.length, error]
    return [seen, *read_response(stream, method)] if response.status == 103 else [seen]


def summarize(body: bytes) -> str:
    return "LARGE" if body == LARGE else repr(body[:100]) + f" of {len(body)}"


def run_case(number: int, case: Case, tls: ssl.SSLContext | None) -> list[Any]:
    peer = socket.create_connection((NAME, PORTS["tls" if tls else "plain"]), timeout=60)
    with tls.wrap_socket(peer, server_hostname=NAME) if tls else peer as peer:
        stream, seen = Recorder(socket.SocketIO(peer, "rb")), []
        # The header tells the server its case.
        request = case.request.replace(b"Host:", b"X-Case: %d\r\nHost:" % number)
        if b"Expect:" in request:
            head, end, request = request.partition(b"\r\n\r\n")
            peer.sendall(head + end)
            seen.append(repr(stream.read(len(b"HTTP/1.1 100 Continue\r\n\r\n"))))
        with suppress(OSError):
            peer.sendall(request)
        for _ in range(case.request.count(b"Host:")):
            seen += read_response(stream, case.request.split()[0].decode())
        if case.ending == "echo":
            peer.sendall(b"line\n")
            seen.append(repr(stream.read()))
        return seen


if __name__ == "__main__":
    vars(http.client)["_MAXHEADERS"] = 1000
    context = ssl.create_default_context()
    context.load_verify_locations(cadata=sys.argv[1])
    outcomes = {
        f"{name}, {way}": run_case(number, case, context if way == "tls" else None)
        for way in PORTS
        for number, (name, case) in enumerate(CASES.items())
    }
    print(json.dumps(outcomes))
