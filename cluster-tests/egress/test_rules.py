import base64
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from tidepool import InvalidError

from conftest import expect
from launcher import CliError, wait_until
from outside import ALLOWED, FORBIDDEN, GREETING_PORT, HOST, PRIVATE, start_thread
from sandbox_pids import list_sandbox_pids

GREET = f"""s = socket.create_connection(('api.good.test', {GREETING_PORT})); first = s.recv(9)
s.send(b'x'); s.shutdown(1); print(first + s.recv(9))"""
MARKER = "marker-5f1c0e7a9b2d4c68"


def send_tls(address, name, host):
    return f"""s = socket.create_connection(('{address}', 443))
s = ssl.create_default_context().wrap_socket(s, server_hostname='{name}')
s.send(b'GET /echo HTTP/1.1\\r\\nHost: {host}\\r\\n\\r\\n'); print(s.recv(12).decode()[9:])"""


def test_forbidden_server_is_reached_in_no_way(create, outside):
    datagram = f"print(socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', ('{FORBIDDEN}', 443)))"
    result = expect(
        create("--allow *.good.test"),
        (datagram, "1"),
        ("ask('/echo')", "200"),
        (GREET, r"b'hello\nX'"),
        ("ask('https://api.bad.test')", "error"),
        (f"ask('http://{FORBIDDEN}')", "403 forbidden tidepool: the sandbox's rules do not allow"),
        (f"ask('https://{FORBIDDEN}')", "403"),
        ("ask('/redirect')", "403"),
        ("ask('http://api.good.test/echo', Host='shared.bad.test')", "403"),
        (send_tls(ALLOWED, "shared.bad.test", "shared.bad.test"), "403"),
        # An allowed name leads to its own server, whatever the address.
        (f"ask('http://{FORBIDDEN}/echo', Host='api.good.test')", "200"),
        (send_tls(FORBIDDEN, "api.good.test", "api.good.test"), "200"),
        ("ask('http://inner.good.test')", "403"),
        ("ask('http://host.good.test')", "403"),
    )
    assert not {FORBIDDEN, PRIVATE, HOST, "udp"} & set(outside.contacts)
    assert "bad.test" not in str([outside.lookups, outside.requests])
    assert "do not allow api.bad.test" in str(result.egress)


def test_changed_dns_answer_opens_nothing(create, outside):
    box, name = create("--allow moving.good.test"), "moving.good.test"
    request = f"ask('http://{name}/echo')"
    outside.names[name] = ALLOWED
    expect(box, (request, "200"))
    outside.names[name] = PRIVATE
    look_up = (f"print(socket.gethostbyname('{name}'))", "")
    wait_until("the answer has changed", lambda: PRIVATE in expect(box, look_up).text)
    expect(box, (request, "403"), (f"ask('http://{ALLOWED}/echo')", "403"))
    assert outside.contacts and set(outside.contacts) == {ALLOWED}


def test_change_closes_connections_and_outlasts_a_rollback(create, host, outside):
    box = create(f"--allow api.good.test --allow {PRIVATE}/32:80 --private-networks")
    expect(box, (f"ask('http://{PRIVATE}/echo')", "200"), (f"ask('https://{PRIVATE}')", "403"))

    ended, revoke = threading.Event(), f"egress revoke {box.id} api.good.test"
    outside.cues["received /echo"] = lambda: (host.cli(revoke), ended.wait(120))
    expect(box, ("ask('/echo')", "error"))
    ended.set()
    box.rollback("@1")
    expect(box, (f"ask('http://{ALLOWED}/echo', Host='api.good.test')", "403"))
    host.cli(f"egress set {box.id} --report-only")
    assert "would not allow api.good.test:443" in str(expect(box, ("ask('/echo')", "200")).egress)
    with pytest.raises(CliError, match="is no destination"):
        host.cli(f"egress allow {box.id} https://a.test")


def test_nothing_passes_while_no_daemon_runs(create, host, outside):
    box = create(f"--allow {ALLOWED}")
    # The host may have a spare container too.
    [init] = list_sandbox_pids([box.id])
    host.kill_daemon()
    connect = ["nsenter", f"--net=/proc/{init}/ns/net", "bash", "-c", f": </dev/tcp/{ALLOWED}/80"]
    assert subprocess.run(connect).returncode == 1
    assert not outside.contacts
    host.revive()
    expect(box, (f"ask('http://{ALLOWED}/echo')", "200"), (f"ask('http://{FORBIDDEN}')", "403"))


def read_memory(pid):
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            if " rw" in line:
                with suppress(OSError):
                    memory.seek(start)
                    yield memory.read(end - start)


def test_secret_goes_only_to_its_verified_host(create, host, client, outside):
    host.cli("secret set TOKEN --host api.good.test,uncertified.test", stdin=MARKER + "\n")
    box = create("--secret TOKEN --writes once")
    token = "Authorization='Bearer ' + os.environ['TOKEN']"
    basic = "Authorization='Basic ' + base64.b64encode(b'x:' + os.environb[b'TOKEN']).decode()"
    result = expect(
        box,
        (f"ask('/echo', 'body', {token})", "200"),
        (f"import base64; ask('/echo', {basic})", "200"),
        (f"ask('http://api.good.test/echo', {token})", "200"),
        (f"ask('https://other.good.test/echo', {token})", "200"),
        (f"ask('https://uncertified.test/echo', {token})", "502 failed tidepool: no verified TLS"),
        (f"ask('/echo', Host='other.good.test', {token})", "403"),
        ("print('stays', flush=True); os.fork() or __import__('signal').pause()", "stays"),
    )
    encoded = base64.b64encode(f"x:{MARKER}".encode()).decode()
    [placeholder] = [secret.placeholder for secret in client.list_secrets()]
    sent = [request.headers["authorization"].split()[1] for request in outside.requests]
    assert sent == [MARKER, encoded, placeholder, placeholder]

    memory = b"".join(part for pid in host.list_pids() for part in read_memory(pid))
    assert placeholder.encode() in memory and MARKER.encode() not in memory
    box.rollback("@1")
    replayed = expect(box, (f"ask('/echo', 'body', {token})", "200 replayed"))
    shown = str([result, replayed, host.cli("events"), host.cli("secret list")])
    assert MARKER not in shown and encoded not in shown
    places = [host.directory / "log", host.state / "store", *host.state.glob("sandboxes/*/*/upper")]
    assert not subprocess.run(["grep", "-rlF", MARKER, *places], capture_output=True).stdout

    client.remove_secret("TOKEN")
    assert placeholder in expect(box, (f"ask('/echo', {token})", "200")).text
    with pytest.raises(CliError, match="there is no secret TOKEN"):
        create("--secret TOKEN")


def test_parallel_changes_all_count_and_spellings_are_one_rule(create, host):
    box = create(f"--allow OLD.good.test.,old.good.test,{ALLOWED}/32:80-80,kept.test:443")
    assert len(box.egress.get_policy()["allow"]) == 3
    added = [f"n{number}.test" for number in range(6)]
    changes = [f"allow {box.id} {name},{name.upper()}" for name in added[1:]]
    changes += [f"revoke {box.id} old.good.test {ALLOWED}:80"]
    changes += [f"set {box.id} --read a.test/x,y,b.test/*/z"]
    with ThreadPoolExecutor(len(changes) + 2) as pool:
        tries = [pool.submit(host.cli, f"egress {words}") for words in changes]
        tries += [pool.submit(box.egress.allow, added[0])]
        tries += [pool.submit(box.egress.update_policy, writes="once")]
    assert all(tried.exception() is None for tried in tries)
    policy = box.egress.revoke("KEPT.test.:443")
    assert sorted(policy["allow"]) == added
    assert (policy["reads"], policy["writes"]) == (["a.test/x,y", "b.test/*/z"], "once")
    assert host.cli(f"egress set {box.id} --writes allow") == policy | {"writes": "allow"}
    with pytest.raises(InvalidError, match="there is no rule kept"):
        box.egress.revoke(added[0], "kept.test:443")
    with pytest.raises(InvalidError, match="would match no request"):
        box.egress.update_policy(reads=["a.test/x?y"])
    assert box.egress.get_policy()["allow"] == policy["allow"]


def test_later_secret_has_a_variable_and_each_unreplaced_placeholder_a_note(create, host, outside):
    argv = [host.binaries / "tidepool", f"--socket={host.socket}", "secret", "set", "LATER"]
    value = f" {MARKER} \r\n".encode("utf-16")
    subprocess.run([*argv, "--host=*.good.test"], input=value, check=True)
    box = create("--opaque other.good.test")
    host.cli(f"egress set {box.id} --secret LATER")
    result = expect(
        box,
        ("key = os.environ['LATER']; ask('/echo', Key=key)", "200"),
        ("ask('/echo?key=' + key)", "200"),
        ("ask('/echo', 'a' * 200_000 + key)", "200"),
        ("ask('http://api.good.test/echo', Key=key)", "200"),
        ("ask('https://other.good.test/echo', Key=key)", "200"),
    )
    assert outside.requests[0].headers["key"] == MARKER and MARKER not in result.text
    places = ["the URL", "the body", "a header of a plain HTTP", "other.good.test:443, which is"]
    for note, place in zip(result.egress, places, strict=True):
        assert "secret LATER" in note and place in note
    host.cli("secret rm LATER")


def test_secret_is_masked_in_each_part_of_a_response(create, host, outside):
    host.cli("secret set SHOWN --host api.good.test", stdin=MARKER)
    parts = ["HTTP/1.1 103 @", "A: @", "", "HTTP/1.1 200 @", "@: a", "no header @", "B: a", " @"]
    parts += ["Transfer-Encoding: chunked", "", "5", MARKER[:5], "12", MARKER[5:], "0", "C: @", ""]
    leak = "".join(f"{part}\r\n" for part in parts).replace("@", MARKER).encode()
    packed = b"HTTP/1.1 200 OK\r\nContent-Encoding: UTF-8, gzip\r\n\r\n" + MARKER.encode()
    read = """s = socket.create_connection(('api.good.test', 9443))
s = ssl.create_default_context().wrap_socket(s, server_hostname='api.good.test')
s.send(b'GET / HTTP/1.1\\r\\nHost: api.good.test\\r\\nConnection: close\\r\\n\\r\\n')
text = s.makefile('rb').read(); print(text[9:12].decode(), text.count(b'*'), b'marker' in text)"""

    def serve(listener):
        for response in (leak, packed):
            with outside.tls.wrap_socket(listener.accept()[0], server_side=True) as peer:
                peer.recv(4096)
                peer.sendall(response)

    with outside.listen(9443) as listener:
        start_thread(serve, listener)
        steps = (read, f"103 {8 * len(MARKER)} False"), (read, "422 0 False")
        expect(create("--secret SHOWN"), *steps)
    host.cli("secret rm SHOWN")


def test_each_service_has_the_placeholders_and_a_share_of_the_quota(host, client, tmp_path):
    services = {"shell": {"image": "root", "mem_limit": "2g"}, "api": {"image": "root"}}
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    host.cli("team create shop --image root --memory 3GiB")
    host.cli("secret set KEY --team shop --host api.good.test", stdin="the key")
    options = f"--compose {tmp_path} --team shop --allow api.good.test --secret KEY"
    with client.get(host.cli(f"sandbox create group {options}")["id"]) as group:
        assert host.cli("sandbox show", group.id)["limits"]["memory_bytes"] == 3 << 30
        assert group.exec("printenv KEY", service="api").text.startswith("tidepool-secret-KEY-")
