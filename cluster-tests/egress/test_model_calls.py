"""A call to a model belongs to its sandbox: crashes, moves and restarts keep it, or they mask."""

import json
import os
import select
import signal
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import tidepool

from conftest import BINARIES, ROOTS, long, recover
from hosts import run_hosts
from launcher import wait_until
from outside import ALLOWED, HOST, PRIVATE, run_script

CALLER = Path(__file__).with_name("caller.py").read_text()
SERVER = f"--model-at {PRIVATE}:80"
WAYS = [
    ("--model-at inner.good.test:80", "http://inner.good.test"),
    (f"--agent other --model-url m=http://{HOST}", "$TIDEPOOL_MODEL_PROXY/m"),
]


class Model:
    """Answers with the number of each call. A request with `hold` waits for `released`."""

    def __init__(self):
        self.calls, self.cancelled, self.answered = [], [], []
        self.released = threading.Event()

    def __call__(self, handler, body):
        self.calls.append(request := json.loads(body))
        number = len(self.calls)
        word = b" " * request.get("pad", 0) + b"call-%d" % number
        if request.get("stream"):
            handler.stream("text/event-stream", self.stream(word), lambda: None)
        else:
            while request.get("hold") and not self.released.is_set():
                if select.select([handler.connection], [], [], 0.05)[0]:
                    return self.cancelled.append(number)
            handler.respond(200, word)
        return self.answered.append(number)

    def stream(self, word):
        while not self.released.wait(0.2):
            yield b": thinking\n\n"
        yield b"data: " + word + b"\n\n"


@pytest.fixture
def model(outside):
    outside.routes["llm"] = model = Model()
    yield model
    model.released.set()


def build_agent(lines, url=f"http://{PRIVATE}"):
    return ["bash", "-c", f'exec python3 -Sc "$0" {url}', f"{CALLER}\n{lines}"]


def list_turns(host, box, start):
    return [t["turn"] for t in host.cli("turn list", box.id) if t["command"].startswith(start)]


def wait_for_checkpoint(host, box):
    wait_until("the request has its checkpoint", lambda: list_turns(host, box, "(request"))


def crash(host):
    for pid in sorted(host.list_pids()):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def list_mask(result):
    return [incident.kind for incident in result.mask]


@pytest.mark.parametrize(
    ("options", "url", "ends_before_restore"),
    [
        (SERVER, f"http://{PRIVATE}", False),
        (SERVER, f"http://{PRIVATE}", True),
        ("--model-at api.good.test", "https://api.good.test", False),
        (f"--agent other --model-url m=http://{HOST}", "$TIDEPOOL_MODEL_PROXY/m", False),
    ],
)
def test_retry_takes_its_call_over_after_a_crash(
    host, create, model, options, url, ends_before_restore
):
    box = create(options)
    command = box.start(build_agent("ask(hold=1, retries=9); ask(hold=1)", url))
    wait_for_checkpoint(host, box)
    crash(host)
    wait_until("the death is known", lambda: box.describe().state == "dead")
    if ends_before_restore:
        model.released.set()
        wait_until("the model has answered", lambda: model.answered)
    box.restore()
    # A result waits until the call is repeated.
    box.exec("true")
    model.released.set()
    result = command.wait()
    assert result.text.split() == ["call-1", "call-2"] and list_mask(result) == []
    assert len(list_turns(host, box, "(request")) == 2, "the retry needs no dump"


def test_restore_through_another_host_keeps_the_call_and_rollback_cancels_it(outside, model):
    with (
        run_hosts(BINARIES, outside, 2, ROOTS["lean"]) as [asked, holder],
        tidepool.Client(str(asked.socket)) as client,
    ):
        box = client.get(asked.cli(f"sandbox create a root --host {holder.name} {SERVER}")["id"])

        def crash_within_call(turns):
            command = box.start(build_agent("ask(hold=1, retries=9)"))
            wait_until("it has asked", lambda: len(list_turns(asked, box, "(request")) == turns)
            crash(holder)
            wait_until("no host has it", lambda: box.describe().needs_restore)
            wait_until("it is released", lambda: not any((holder.state / "sandboxes").iterdir()))
            return command

        crash_within_call(1)
        box.rollback("@1")
        wait_until("the model is told", lambda: model.cancelled == [1])
        command = crash_within_call(2)
        box.restore()
        model.released.set()
        result = command.wait()
        assert (result.text, list_mask(result)) == ("call-2\n", [])

        box.stop()
        box.restore()
        assert box.describe().host == asked.name, "without a call, the asked host restores"


def test_fork_does_not_repeat_an_agent_that_ran_in_the_foreground(create, model):
    box, agent = create(SERVER), build_agent("ask()")
    box.exec(agent, key="agent")
    box.exec("echo graded >>/log", key="grade")
    with box.fork() as fork:
        with pytest.raises(tidepool.ConflictError, match="has ended before"):
            fork.exec(agent, key="agent")
        assert fork.follow("agent").text == "call-1\n" and len(model.calls) == 1
        fork.exec("echo graded >>/log", key="grade")
        assert fork.files.read("/log") == b"graded\n" * 2


def test_follower_ends_the_turn_of_a_command_with_secrets_for_its_first_request(host, create):
    host.cli("secret set FOLLOWED --host api.good.test", stdin="hidden")
    box = create("--allow api.good.test --secret FOLLOWED")
    script = "until [ -e /go ]; do sleep .1; done"
    box.start(script, key="job", env={"A": "b"})
    with box.fork() as fork:
        fork.files.write("/go", "", key="go")
        assert fork.follow("job").code == 0
        assert fork.exec(script, key="job", env={"A": "b"}).replayed
    host.cli("secret rm FOLLOWED")


def test_no_periodic_checkpoint_saves_a_client_with_the_head_of_its_answer(host, create, model):
    box = create(SERVER)
    lines = """
body = json.dumps({"model": "m", "messages": ["hi"], "stream": True}).encode()
with urllib.request.urlopen(f"{sys.argv[1]}/llm/v1/chat/completions", body) as response:
    print("head", flush=True)
    print(response.read().split()[-1].decode())"""
    command = box.start(build_agent(lines), checkpoint_every=0.2)
    assert next(event for event in command.stream() if isinstance(event, tidepool.Output))
    before = list_turns(host, box, "(interval")
    clock = create("")
    clock.start("sleep 999", checkpoint_every=0.2)
    wait_until("five intervals have passed", lambda: len(list_turns(host, clock, "(interval")) > 4)
    assert list_turns(host, box, "(interval") == before
    model.released.set()
    assert command.wait().text.split() == ["head", "call-1"]


@contextmanager
def refuse_connections():
    rule = "type filter hook output priority 0; tcp dport 80 reject with tcp reset;"
    run_script(f"nft 'table ip down {{ chain out {{ {rule} }}; }}'")
    try:
        yield
    finally:
        run_script("nft delete table ip down")


@pytest.mark.parametrize(("options", "url"), [(SERVER, f"http://{PRIVATE}"), *WAYS])
def test_unreachable_server_masks_until_it_answers(create, model, options, url):
    # The first tries may only break the host's idle connections of earlier tests.
    box, call = create(options), build_agent("ask(retries=4)", url)
    with refuse_connections():
        for _ in range(2):
            lost = box.exec(call)
            assert (lost.text, lost.masked) == ("lost\n", True)
    check = box.exec(build_agent("urllib.request.urlopen(f'{sys.argv[1]}/health')", url))
    assert "404" in check.error_text and list_mask(check) == ["model_unreachable"]
    fork = box.fork()
    box.restore(force=True)
    for number, each in enumerate([box, fork], 1):
        assert list_mask(each.describe()) == ["model_unreachable"] and each.masked
        answered = each.exec(call)
        assert (answered.text, list_mask(answered)) == (f"call-{number}\n", [])
        each.restore(force=True)
        assert list_mask(each.describe()) == []
        assert "model_unreachable" not in [incident.kind for incident in each.incidents]


def test_error_of_the_server_and_a_closed_port_beside_it_do_not_mask(create, outside):
    outside.routes["llm"] = lambda handler, _: handler.respond(500, b"overloaded")
    box = create(f"--model-at {PRIVATE}")
    for url in (f"http://{PRIVATE}", f"http://{PRIVATE}:9"):
        result = box.exec(build_agent("ask()", url))
        assert (result.text, list_mask(result)) == ("lost\n", [])


def test_server_whose_name_has_no_address_masks(create):
    box = create("--model-at absent.invalid:80")
    result = box.exec(build_agent("ask()", "http://absent.invalid"))
    assert (result.text, list_mask(result)) == ("lost\n", ["model_unreachable"])


def test_public_server_that_a_team_names_is_dialled_from_the_host_within_its_rules(
    host, client, model
):
    host.cli("team create callers --image root")
    created = host.cli(f"sandbox create named root --team callers --model-at {ALLOWED}:80")
    box, url = client.get(created["id"]), f"http://{ALLOWED}"
    command = box.start(build_agent("ask(hold=1, retries=9)", url))
    wait_for_checkpoint(host, box)
    box.restore(force=True)
    model.released.set()
    assert command.wait().text == "call-1\n"

    for closed in (PRIVATE, HOST):
        rule = f"type nat hook output priority -100; ip daddr {ALLOWED} dnat to {closed};"
        run_script(f"nft 'table ip detour {{ chain out {{ {rule} }}; }}'")
        try:
            assert box.exec(build_agent("ask(timeout=1)", url)).text == "lost\n"
        finally:
            run_script("nft delete table ip detour")
    assert len(model.calls) == 1


def test_cut_call_masks_unless_it_is_repeated(host, create, model):
    boxes = [create(SERVER) for _ in range(2)]
    agents = [build_agent(f"ask(hold=1, retries={retries})") for retries in (0, 9)]
    commands = [box.start(agent) for box, agent in zip(boxes, agents, strict=True)]
    for box in boxes:
        wait_for_checkpoint(host, box)
    host.kill_machine()
    model.released.set()
    for box in boxes:
        recover(host, box)
    gave_up, retried = (command.wait() for command in commands)
    assert (gave_up.text, gave_up.code, list_mask(gave_up)) == ("lost\n", 0, ["call_cut"])
    assert (retried.text, list_mask(retried)) == ("call-3\n", [])


@pytest.mark.parametrize(("options", "url"), WAYS)
def test_restart_waits_for_a_call_and_the_next_call_waits_for_the_daemon(
    host, create, model, options, url
):
    box = create(options)
    lines = "ask(hold=1); open('/asked', 'w'); ask('next')"
    command = box.start(build_agent(lines, url))
    wait_for_checkpoint(host, box)
    host.daemon.terminate()
    wait_until("the daemon stops", lambda: not host.socket.exists())
    model.released.set()
    host.daemon.wait()
    has_asked = lambda pid: Path(f"/proc/{pid}/root/asked").exists()  # noqa: E731
    wait_until("the agent goes on", lambda: any(map(has_asked, host.list_pids())))
    host.revive()
    result = command.wait()
    assert (result.text.split(), list_mask(result)) == (["call-1", "call-2"], [])


def test_killed_daemon_masks_a_cut_call_and_a_cut_connection(host, create, model):
    caller, holder, idle = (create(f"{SERVER} --allow {ALLOWED}") for _ in range(3))
    connect = f"exec 3</dev/tcp/{ALLOWED}/2222; read -u 3"
    holder.exec(["bash", "-c", f"{connect}; sleep 999 >/dev/null 2>&1 &"])
    idle.exec(build_agent("ask()"))
    command = caller.start(build_agent("ask(hold=1)"))
    wait_for_checkpoint(host, caller)
    host.kill_daemon()
    host.revive()
    results = [command.wait(), holder.exec("true"), idle.exec("true")]
    assert list(map(list_mask, results)) == [["call_cut"], ["connection_cut"], []]


@pytest.mark.parametrize(("options", "url"), WAYS)
def test_client_that_keeps_its_connection_goes_on_in_a_fork(create, model, options, url):
    box = create(options)
    lines = """import os
address, _, service = sys.argv[1].removeprefix("http://").partition("/")
kept = http.client.HTTPConnection(address)
for _ in range(2):
    kept.request("POST", f"/{service}/llm/chat/completions".replace("//", "/"), "{}")
    print(kept.getresponse().read().decode(), file=open("/words", "a"), flush=True)
    while not os.path.exists("/go"): time.sleep(0.1)"""
    box.start(build_agent(lines, url))
    box.exec("until [ -s /words ]; do sleep .1; done")
    with box.fork() as fork:
        script = "echo >/go; until [ $(wc -l </words) = 2 ]; do sleep .1; done; cat /words"
        assert fork.exec(script, timeout=100).text.split() == ["call-1", "call-2"]


def test_removal_rollback_and_time_limit_cancel_a_call(host, create, model):
    for number, end in enumerate([tidepool.Sandbox.remove, lambda box: box.rollback("@1")], 1):
        box = create(SERVER)
        box.start(build_agent("ask(hold=1)"))
        wait_for_checkpoint(host, box)
        end(box)
        wait_until("the model is told", lambda number=number: number in model.cancelled)
    result = box.exec(build_agent("ask(hold=1)"), timeout=3)
    wait_until("the model is told", lambda: model.cancelled == model.cancelled[:2] + [3])
    assert result.timed_out and list_mask(result) == []


def test_other_session_and_rollback_get_new_samples(host, create, model):
    box = create(SERVER)
    ask = "ask(hold=1, timeout={}, headers={{'X-Rollout': '{}', 'X-Request-Id': '{}'}})"
    assert box.exec(build_agent(ask.format(1, "a", 1))).text == "lost\n"
    model.released.set()
    assert box.exec(build_agent(ask.format(None, "b", 2))).text == "call-2\n"
    assert box.exec(build_agent(ask.format(None, "a", 3))).text == "call-1\n"

    box = create(SERVER)
    box.start(build_agent("ask(retries=9); time.sleep(999)"))
    wait_until("it is journaled", lambda: list_turns(host, box, "(answer"))
    box.rollback(f"@{list_turns(host, box, '(request')[0]}")
    wait_until("the model is asked again", lambda: len(model.calls) == 4)


def test_calls_with_token_ids_and_large_calls_pass(host, create, model):
    box = create(SERVER)
    paths = ["/v1/completions", "/generate", "/completion"]
    lines = [f"ask(path='{path}')" for path in paths] + ["ask([1] * 600_000)", "ask(pad=33 << 20)"]
    result = box.exec(build_agent("; ".join(lines)))
    assert result.text.split() == [f"call-{number}" for number in range(1, 6)]
    assert len(list_turns(host, box, "(answer")) == 4
    assert host.cli("sandbox show", box.id)["activity"]["unprotected_answers"] == 1


def test_slow_stream_sends_keep_alives_that_delay_no_command(host, create, model):
    box = create(SERVER)
    body = json.dumps({"messages": [], "stream": True}).encode()
    lines = f"""stream = urllib.request.urlopen(sys.argv[1] + "/llm/chat/completions", {body!r})
open("/heard", "wb").write(stream.readline())
print(stream.read().split()[-1].decode())"""
    command = box.start(build_agent(lines))
    assert box.exec("until [ -s /heard ]; do sleep .1; done; cat /heard").text == "\n"
    with box.fork() as fork:
        assert list_mask(fork.exec("true")) == ["call_cut"]
    model.released.set()
    result = command.wait()
    assert (result.text, list_mask(result)) == ("call-1\n", [])


def test_client_that_gives_up_on_held_bytes_is_masked(create, model):
    # The head of this API is held to the end.
    lines = "ask(stream=True, timeout=3, path='/models/m:streamGenerateContent')"
    result = create(SERVER).exec(build_agent(lines))
    assert (result.text, list_mask(result)) == ("lost\n", ["call_cut"])


@pytest.mark.parametrize("moves", [2, pytest.param(20, marks=long)])
def test_agent_without_retries_outlives_moves_and_a_stop(outside, moves):
    asked, done = threading.Semaphore(0), threading.Event()

    def think(handler, _):
        asked.release()
        # Most moves should find a call under way.
        handler.respond(200, b"done" if done.wait(1) else b"more")

    outside.routes["llm"] = think
    lines = "while ask(time.time()) == 'more': time.sleep(0.2)"
    with run_hosts(BINARIES, outside, 2, ROOTS["lean"]) as hosts:
        with tidepool.Client(str(hosts[0].socket)) as client:
            box = client.get(hosts[0].cli(f"sandbox create a root --host host-0 {SERVER}")["id"])
            command = box.start(build_agent(lines))
            for number in range(1, moves + 1):
                assert asked.acquire(timeout=100)
                hosts[0].cli(f"sandbox move a host-{number % 2}")
            hosts[0].cli("sandbox stop a")
            box.restore()
            done.set()
            result = command.wait()
        assert (result.text.split()[-1], list_mask(result)) == ("done", [])
