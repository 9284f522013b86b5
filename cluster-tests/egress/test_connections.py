"""Connections behave as without rules: their handshakes, their addresses and their names."""

from concurrent.futures import ThreadPoolExecutor

from conftest import expect
from launcher import wait_until
from outside import ALLOWED, FORBIDDEN, GREETING_PORT

TRY = "import errno; print(errno.errorcode.get(socket.socket().connect_ex(('{}', {})), 'open'))"


def test_closed_and_forbidden_ports_refuse_the_handshake(create, outside):
    result = expect(
        create(f"--allow api.good.test:80-2000 --allow {FORBIDDEN}:81"),
        (TRY.format("api.good.test", 80), "open"),
        (TRY.format("api.good.test", 81), "ECONNREFUSED"),
        (TRY.format(FORBIDDEN, 81), "ECONNREFUSED"),
        (TRY.format("api.good.test", GREETING_PORT), "ECONNREFUSED"),
        (TRY.format(FORBIDDEN, GREETING_PORT), "ECONNREFUSED"),
    )
    forbidden = [note.split(";")[0].split()[-1] for note in result.egress]
    assert forbidden == [f"api.good.test:{GREETING_PORT}", f"{FORBIDDEN}:{GREETING_PORT}"]
    wait_until("the open port is reached", lambda: outside.contacts)
    assert outside.contacts == [ALLOWED]


def test_client_that_speaks_late_has_one_connection(create, outside):
    box = create("--allow api.good.test --writes once")
    # The client waits in vain for a greeting.
    speak = """s = socket.create_connection(('api.good.test', 9000)); s = {}; s.settimeout(0.5)
try: s.recv(1)
except TimeoutError: s.settimeout(None); s.sendall(bytes(50) + b'\\n'); print(s.recv(9))"""
    secure = "ssl.create_default_context().wrap_socket(s, server_hostname='api.good.test')"

    def serve_one(listener, is_tls):
        peer = listener.accept()[0]
        with outside.tls.wrap_socket(peer, server_side=True) if is_tls else peer as peer:
            peer.sendall(b"%d" % len(peer.makefile("rb").readline()))

    with outside.listen(9000) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(60)
        for is_tls in (False, True):
            served = pool.submit(serve_one, listener, is_tls)
            expect(box, (speak.format(secure if is_tls else "s"), "b'51'"))
            served.result()


def test_write_goes_to_the_chosen_address_or_nowhere(create, outside):
    box = create("--allow api.good.test")
    box.exec(f"echo {FORBIDDEN} api.good.test >>/etc/hosts", check=True)
    result = expect(box, ("ask('/pay', 'a')", "403 forbidden"), ("ask('/echo')", "200"))
    assert f"{FORBIDDEN}:443, which is no address of api.good.test" in str(result.egress)
    assert "went to that name's own server" in str(result.egress)
    assert outside.contacts == [ALLOWED] and not outside.list_writes("/pay")
    box.egress.allow(FORBIDDEN)
    expect(box, ("ask('/pay', 'a')", "201"))
    assert outside.contacts == [ALLOWED, FORBIDDEN]


def test_address_of_a_wildcard_name_outlasts_new_answers_and_a_restore(create, host, outside):
    box, name = create("--allow *.good.test"), "rotating.good.test"
    look_up = (f"print(socket.gethostbyname('{name}'))", "")
    greet = f"print(socket.create_connection(('{ALLOWED}', {GREETING_PORT})).recv(5))"
    outside.names[name] = ALLOWED
    expect(box, look_up)
    box.exec(f"echo {ALLOWED} >/address", check=True)
    host.cli(f"restore --force {box.id}")
    expect(box, (greet, "b'hello'"))
    outside.names[name] = FORBIDDEN
    wait_until("the answer has changed", lambda: FORBIDDEN in expect(box, look_up).text)
    expect(box, (greet, "b'hello'"))
    assert outside.contacts == [ALLOWED, ALLOWED]
