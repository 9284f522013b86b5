"""Refusals, and the parts of the protocol that the SDKs do not use by themselves."""

import os
import socket
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import e2b
import httpx
import pytest
from e2b import Sandbox
from e2b.envd.filesystem import filesystem_connect, filesystem_pb
from e2b.envd.process import process_connect, process_pb

URL = os.environ["E2B_SANDBOX_URL"]
# Takes one request for an upgrade, then echoes.
ECHO_SERVER = r"""
import os, socket
server = socket.create_server(("127.0.0.1", 81))
if os.fork() == 0:
    peer, _ = server.accept()
    peer.recv(4096)
    peer.send(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
    peer.send(peer.recv(4096))
"""


def test_binary_messages_work_as_json_does(sandbox):
    headers = sandbox.connection_config.sandbox_headers
    files = filesystem_connect.FilesystemClientSync(URL, send_compression=None)
    entry = files.stat(filesystem_pb.StatRequest(path="/etc"), headers=headers).entry
    assert entry.name == "etc" and entry.modified_time.seconds > 0
    processes = process_connect.ProcessClientSync(URL, send_compression=None)
    head = process_pb.ProcessConfig(cmd="head", args=["-1"])
    events = processes.start(process_pb.StartRequest(process=head, tag="a/é %"), headers=headers)
    pid = next(events).event.event.value.pid
    assert [process.tag for process in sandbox.commands.list()] == ["a/é %"]
    sandbox.commands.send_stdin(pid, "line\n")
    output, end = (response.event.event.value for response in events)
    assert output.output.value == b"line\n" and end.exited


def test_input_through_several_gateways_arrives_once(sandbox):
    sort = sandbox.commands.run("sort", background=True, stdin=True, timeout=0)
    lines = [f"{number:02}\n" for number in range(12)]

    def send(line):
        # Each request has its own connection, which the load balancer gives to the next host.
        stdin = b64encode(line.encode()).decode()
        request = {"process": {"pid": sort.pid}, "input": {"stdin": stdin}}
        headers = sandbox.connection_config.sandbox_headers
        url = f"{URL}/process.Process/SendInput"
        httpx.post(url, json=request, headers=headers, timeout=120).raise_for_status()

    with ThreadPoolExecutor(len(lines)) as senders:
        list(senders.map(send, lines))
    sandbox.commands.close_stdin(sort.pid)
    assert sort.wait().stdout == "".join(lines)


def test_upgraded_connection_reaches_a_server(sandbox):
    sandbox.files.write("echo.py", ECHO_SERVER)
    sandbox.commands.run("python3 echo.py >/dev/null 2>&1")
    with socket.create_connection((urlsplit(URL).hostname, urlsplit(URL).port), 120) as peer:
        upgrade = "Connection: upgrade\r\nUpgrade: websocket"
        peer.send(f"GET / HTTP/1.1\r\nHost: {sandbox.get_host(81)}\r\n{upgrade}\r\n\r\n".encode())
        assert peer.recv(4096).startswith(b"HTTP/1.1 101")
        peer.send(b"echo")
        assert peer.recv(4096) == b"echo"


def test_wrong_secrets_are_refused(sandbox):
    with pytest.raises(e2b.AuthenticationException):
        Sandbox.create("small", api_key="e2b_" + "0" * 40)
    with Sandbox.create("small") as other:
        stolen = other.connection_config.sandbox_headers | {"E2b-Sandbox-Id": sandbox.sandbox_id}
    for headers in {}, stolen:
        assert httpx.get(f"{URL}/files?path=/etc/passwd", headers=headers).status_code == 401
        assert httpx.post(f"{URL}/process.Process/List", headers=headers).status_code == 401
    assert "belongs to Tidepool" in httpx.get(URL, headers={"Host": sandbox.get_host(7421)}).text


def test_refusals_name_their_reason(sandbox):
    calls = {
        "no template": lambda: Sandbox.create("absent"),
        "option network": lambda: Sandbox.create("small", network={"https_ports": [8443]}),
        "no volume v": lambda: Sandbox.create("small", volume_mounts={"/v": "v"}),
        "tidepool.durable_ports": lambda: Sandbox.create(
            "small", metadata={"tidepool.durable_ports": "http"}
        ),
        "cannot name a model server": lambda: Sandbox.create(
            "small", metadata={"tidepool.model_at": "http://trainer"}
        ),
        "No such file": lambda: sandbox.files.read("absent"),
        "'/etc' is a directory.*Is a directory": lambda: sandbox.files.read("/etc"),
        "not a directory": lambda: sandbox.files.make_dir("/etc/passwd"),
        "Not a directory": lambda: sandbox.files.write("/etc/passwd/f", ""),
        "username: 'absent'.*no user named": lambda: sandbox.commands.run("true", user="absent"),
        "invalid username: 'nemo'": lambda: sandbox.files.read("/etc/passwd", user="nemo"),
        "cwd '/absent' does not exist": lambda: sandbox.commands.run("true", cwd="/absent"),
    }
    for reason, call in calls.items():
        with pytest.raises(Exception, match=reason):
            call()


def test_garbage_gets_an_error(sandbox):
    for path in "process.Process/Start", "process.Process/StreamInput", "process.Process/Update":
        for kind in "json", "proto":
            for body in b"", b"\0\0", b"\0\xff\xff\xff\xff", b"\0\0\0\0\2{}", b"[" * 2000:
                headers = sandbox.connection_config.sandbox_headers
                headers["Content-Type"] = f"application/{kind}"
                answer = httpx.post(f"{URL}/{path}", content=body, headers=headers)
                assert "invalid_argument" in answer.text, (path, kind, body[:9])
