import shlex
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from tidepool import ConflictError

from conftest import INSIDE, expect, long, recover
from launcher import CliError, wait_until
from test_rules import GREET

PAY = "ask('/pay', 'a')"
WEB_SOCKET = r"""s = socket.create_connection(('api.good.test', 80)).makefile('rwb', 0)
s.write(b'GET /socket HTTP/1.1\r\nHost: api.good.test\r\nUpgrade: websocket\r\n\r\n')
status = list(iter(s.readline, b'\r\n'))[0][9:12]; s.write(b'x\n'); print(status + s.readline())"""


def list_waiting(host, box):
    shown = host.cli(f"sandbox show {box.id}")
    return [write["number"] for write in shown.get("waiting_writes", [])]


def test_rerun_gets_recorded_responses_and_refuses_an_unknown_write(create, host, outside):
    box = create("--writes once")
    expect(box, (PAY, "201 - 1"))
    outside.cues["received /mail"] = host.kill_machine
    with pytest.raises(CliError):
        code = f"{INSIDE}\n{PAY}; {PAY}; ask('/long', 'l'); ask('/mail', 'm')"
        host.exec(f"{box.id} --key k --checkpoint-every never", f"python3 -c {shlex.quote(code)}")
    recover(host, box)
    result = expect(
        box,
        (PAY, "201 replayed 2"),
        ("ask('/pay', 'other')", "422 differs"),
        (PAY, "201 replayed 3"),
        ("ask('/long', 'l')", "422 answered tidepool: not sent again: write 4"),
        ("ask('/mail', 'm')", "422 unknown"),
        key="k",
    )
    assert "write 5 (POST api.good.test:443/mail) is unknown" in str(result.egress)
    assert len(outside.requests) == 5
    # The agent tries its command again, and nobody has decided.
    expect(box, (PAY, "422 answered"), ("ask('/mail', 'n')", "422 unknown"))
    assert len(outside.requests) == 5
    assert list_waiting(host, box) == [4, 5]
    wait_until("the status warns", lambda: "a decision: 4, 5" in str(host.cli("status")))
    host.cli(f"write resolve {box.id} --all --as done")
    assert list_waiting(host, box) == []
    expect(box, (PAY, "201 - 4"))
    expect(box, ("ask('/mail', 'm')", "422 answered"), ("ask('/mail', 'n')", "201 - 2"))
    hang_ups = [(f"ask('/hang-up', '{body}')", "422 unknown") for body in "aab"]
    expect(box, *hang_ups)
    assert outside.list_writes("/hang-up") == [b"a", b"b"]


def test_stream_passes_while_it_is_recorded(create, outside):
    box, has_read = create("--writes once"), threading.Event()
    outside.cues["received /echo"] = has_read.set
    lines = [b"first\n", b"second\n"]
    outside.routes["lines"] = lambda request, _: request.stream("text/plain", lines, has_read.wait)
    post = "r = urllib.request.urlopen('https://api.good.test/lines', b'a', timeout=100)"
    expect(
        box,
        (f"{post}; print(r.readline())", "b'first"),
        ("ask('/echo')", "200"),
        ("print(r.read())", "b'second"),
    )
    box.rollback("@1")
    expect(box, (f"{post}; print(r.read())", r"b'first\nsecond\n'"))
    assert len(outside.list_writes("/lines")) == 1


def test_heartbeat_waits_alone_and_passes_once_it_is_repeatable(create, host):
    box = create("--writes once --repeatable @models=api.good.test")
    assert host.cli(f"sandbox show {box.id}")["needs"] == ["tidepool.egress"]
    call = "ask('/v1/chat/completions', 'a')"
    expect(box, ("ask('/beat?at=1', '')", "201"), (call, "201 - 1"))
    box.rollback("@1")
    beat = "ask('/beat?at=2', '')"
    result = expect(box, (beat, "422 differs"), (PAY, "201 - 1"), (call, "201 - 2"))
    assert "differs in the query parameter at" in str(result.egress)
    box.sleep()
    [waiting] = host.cli(f"sandbox show {box.id}")["waiting_writes"]
    assert (waiting["path"], waiting["summary"]) == ("/beat", "at=1")
    box.egress.update_policy(repeatable=["api.good.test/beat", "@models=api.good.test"])
    expect(box, (beat, "201"))
    with box.fork_many(1, writes="reject")[0] as fork:
        expect(fork, (beat, "422 rejected"), (call, "201 - 3"))


def test_sleep_waits_for_a_slow_write(create, host, outside):
    box, may_answer = create("--writes once"), threading.Event()
    outside.cues["received /pay"] = may_answer.wait
    box.exec(f"python3 -c {shlex.quote(INSIDE + PAY)} >/said 2>&1 &")
    wait_until("the write has arrived", lambda: outside.requests)
    with ThreadPoolExecutor() as threads:
        asleep = threads.submit(box.sleep)
        # An ordinary checkpoint waits 5 s.
        threading.Timer(7, may_answer.set).start()
        asleep.result()
    assert [write.state for write in box.egress.list_writes()] == ["answered"]
    wait_until("the client has its response", lambda: box.exec("cat /said").text == "201 - 1\n")


def test_undone_rollback_keeps_a_deferred_write_and_a_fork_sends_none(create, host, outside):
    box = create("--writes once")
    box.egress.begin("defer")
    expect(box, ("ask('/pay', 'bad')", "202 deferred"))
    turn = box.describe().turn
    with box.fork() as fork:
        expect(fork, (PAY, "422 rejected"))
    box.rollback("@1")
    expect(box, ("ask('/pay', 'other')", "202 deferred"))
    box.rollback(f"@{turn}")
    with pytest.raises(ConflictError, match="got status 500"):
        box.egress.commit()
    assert [write.number for write in box.egress.resolve_writes("done")] == [1]
    assert box.egress.commit().state == "committed"
    assert outside.list_writes("/pay") == [b"bad"]


def test_rollbacks_forks_backups_and_retention_know_the_ledger(create, host, client, tmp_path):
    box = create("--writes once")
    expect(box, (PAY, "201 - 1"), (GREET, r"b'hello\nX'"), (WEB_SOCKET, r"b'101X\n'"))
    with box.fork(checkpoint="@1") as fork:
        expect(fork, (PAY, "201 replayed 1"))
    kept = client.set_secret("KEPT", "kept value", hosts=["api.good.test"])
    host.cli("backup create --location", str(tmp_path))
    box.remove()
    client.remove_secret("KEPT")
    host.cli("backup restore --location", str(tmp_path))
    assert kept in client.list_secrets()
    client.remove_secret("KEPT")
    assert [write.state for write in box.rollback("@1")] == ["answered", "opaque", "opaque"]
    assert "may be repeated" in str(expect(box, (PAY, "201 replayed 1")).egress)
    box.rollback("@1")
    box.egress.resolve_writes("repeat")
    expect(box, (PAY, "201 - 2"))

    for old in host.cli(f"checkpoint list {box.id}")[:-1]:
        host.cli(f"checkpoint rm {box.id} {old['id']}")
    host.cli(f"restore --force {box.id}")
    wait_until("the entries expire", lambda: not box.egress.list_writes())


def test_ready_instances_know_a_write_that_left_while_they_waited(create, host):
    box = create("--writes once")
    box.start("sleep infinity")
    checkpoint = box.checkpoint()
    assert box.keep_ready(checkpoint, forks=1, rollback=True).shortfall is None
    expect(box, (PAY, "201 - 1"))
    with box.fork(checkpoint=checkpoint) as fork:
        assert box.keep_ready(checkpoint).forks == 0
        expect(fork, (PAY, "201 replayed 1"))
    assert "ready_for_ms" in host.cli(f"rollback {box.id} --to {checkpoint}")
    expect(box, (PAY, "201 replayed 1"))


def test_rejecting_fork_of_a_plain_sandbox_only_reads(create, outside):
    parent = create("--network")
    parent.start("sleep infinity")
    [fork] = parent.fork_many(1, writes="reject")
    fork.egress.update_policy(reads=["api.good.test/search"])
    expect(
        fork,
        ("ask('/echo')", "200"),
        ("ask('/search/all', 'a')", "201"),
        ("ask('/search/../pay', 'a')", "422 rejected"),
        (PAY, "422 rejected"),
        (WEB_SOCKET, "b'422"),
    )
    assert [request.path for request in outside.requests] == ["/echo", "/search/all"]
    with pytest.raises(ConflictError, match="created without rules"):
        parent.egress.begin("defer")


def test_deferred_writes_survive_the_host_and_leave_once_in_order(client, host, outside):
    box = client.create("root", egress={"allow": ["api.good.test"]})
    begun = box.egress.begin("defer")
    expect(box, ("open('/draft', 'w'); ask('/pay', 'dropped')", "202 deferred"))
    with pytest.raises(CliError, match="kept"):
        host.cli(f"checkpoint rm {box.id} {begun.checkpoint}")
    assert [write.state for write in box.egress.abort().ledger] == ["not_sent"]
    assert box.exec("test -e /draft").code == 1

    host.cli(f"transaction begin {box.id} --writes defer")
    expect(box, *[(f"ask('/pay', '{body}')", "202") for body in ("a", "bad", "c")])
    assert not outside.requests
    outside.cues["received /pay"] = host.kill_machine
    with pytest.raises(CliError):
        host.cli(f"transaction commit {box.id}")
    recover(host, box)
    for number, cause in [(2, "has an unknown outcome"), (3, "got status 500")]:
        with pytest.raises(ConflictError, match=f"write {number} .* {cause}"):
            box.egress.commit()
        box.egress.resolve_writes("done", [number])
    assert box.egress.commit().state == box.egress.commit().state == "committed"
    assert outside.list_writes("/pay") == [b"a", b"bad", b"c"]

    for writes, start, left in [("reject", "422 rejected", []), ("allow", "201", ["answered"])]:
        box.egress.begin(writes)
        expect(box, ("ask('/pay', 'd')", start))
        assert [write.state for write in box.egress.abort().ledger] == left


@long
def test_abort_that_dies_with_its_sandbox_can_be_repeated(create, host, outside):
    box, hook = create("--writes once"), "/etc/tidepool/on-restore"
    program = shlex.quote(f"#!/usr/bin/python3\n{INSIDE}\nask('http://api.good.test/echo')")
    box.exec(f"printf %s {program} >{hook}; chmod +x {hook}", check=True)
    box.egress.begin("defer")
    expect(box, (f"open('/draft', 'w'); {PAY}", "202 deferred"))
    outside.cues["received /echo"] = host.kill_machine
    with pytest.raises(CliError):
        host.cli(f"transaction abort {box.id}")
    host.revive()
    wait_until("the death is known", lambda: box.describe().state == "dead")
    assert [write.state for write in box.egress.abort().ledger] == ["not_sent"]
    assert box.exec("test -e /draft").code == 1
