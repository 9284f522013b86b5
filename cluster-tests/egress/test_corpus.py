"""Sends `corpus.py` through plain NAT and through rules, and compares what both sides see."""

import json
import re
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import corpus
from corpus import CASES, PORTS, summarize
from outside import start_thread

# The masks of a secret need an uncompressed response.
ASKED_BY_A_SECRET = b"accept-encoding: identity"


def read_lines(stream):
    lines = iter(lambda: stream.readline().rstrip(b"\r\n"), b"")
    return re.sub(rb"\n[ \t]+", b" ", b"\n".join(lines)).splitlines()


def read_body(stream, head):
    if b"transfer-encoding: chunked" not in head:
        length = re.search(rb"content-length: (\d+)", head)
        return [summarize(stream.read(int(length[1]) if length else 0))]
    body = b""
    while size := int(stream.readline().split(b";")[0], 16):
        body += stream.read(size + 2)[:-2]
    return [summarize(body), *read_lines(stream)]


def serve_case(peer, way, arrivals):
    stream = peer.makefile("rb")
    while stream.peek(1):
        if not (lines := read_lines(stream)):
            continue
        head = b"\n".join(lines).lower()
        name, case = list(CASES.items())[int(re.search(rb"x-case: (\d+)", head)[1])]
        if b"expect:" in head:
            peer.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        lines += [] if case.is_early else read_body(stream, head)
        arrived = [line for line in lines if line != ASKED_BY_A_SECRET]
        arrivals.setdefault(f"{name}, {way}", []).append(arrived)
        peer.sendall(case.response)
        if case.ending == "echo":
            peer.sendall(stream.readline().upper())
        if case.ending == "close" and isinstance(peer, ssl.SSLSocket):
            peer.setblocking(False)
            peer.unwrap()
        if case.ending != "keep":
            return


def start_servers(outside, arrivals):
    def serve(peer, way):
        with suppress(OSError), peer:
            # A close with unread input would discard a response that Nagle's algorithm holds back.
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with (
                outside.tls.wrap_socket(peer, server_side=True) if way == "tls" else peer as opened
            ):
                serve_case(opened, way, arrivals)

    def accept(listener, way):
        while True:
            start_thread(serve, listener.accept()[0], way)

    for way, port in PORTS.items():
        start_thread(accept, outside.listen(port), way)


def test_rules_pass_what_plain_nat_passes(create, host, outside):
    arrivals = {}
    start_servers(outside, arrivals)
    host.cli("secret set CORPUS --host api.good.test", stdin="value-of-the-secret")
    program = [Path(corpus.__file__).read_text(), outside.root_certificate.read_text()]

    def run_corpus(options):
        arrivals.clear()
        result = create(options).exec(["python3", "-Sc", *program], check=True)
        seen = json.loads(result.stdout)
        return {name: (arrivals.get(name), seen[name]) for name in seen}, result.egress or []

    plain, _ = run_corpus("--network")
    assert all(arrived for arrived, _ in plain.values())
    assert [name for name in plain if "Timeout" in str(plain[name])] == []
    asked = {f"{name}, {way}": c.note for name, c in CASES.items() for way in PORTS if c.note}
    for options in ["--allow api.good.test", "--allow api.good.test --secret CORPUS --writes once"]:
        filtered, notes = run_corpus(options)
        differing = {name for name in plain if filtered[name] != plain[name]}
        assert {name: (plain[name], filtered[name]) for name in differing - set(asked)} == {}
        assert [name for name in differing if asked[name] not in str(notes)] == []
        assert [note for note in notes if not any(text in note for text in asked.values())] == []
        assert filtered["hidden framing, plain"][0] is None
    host.cli("secret rm CORPUS")
