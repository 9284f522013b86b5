"""The host of a sandbox dies under all clients at once."""

import json
import os
import shlex
import socket

from cluster import inject_fault, long

from launcher import wait_until

# It counts its starts, and ends once a file exists.
WAITING = "echo x >>/starts; until [ -e /go ]; do sleep 0.1; done; wc -l </starts"


def test_transfers_fail_aloud_while_terminals_and_calls_go_on(
    member, box, rsync, start, open_terminal
):
    (member.directory / "data").write_bytes(os.urandom(3 << 20))
    (member.directory / "batch").write_text("put data /in/sftp")
    member.execute(box, "mkdir /in")
    # Each has its option for a rate at which it would take five minutes.
    transfers = {
        f"scp {{}} -X buffer=4096 data {box}.tidepool:/in/scp": "-l 80",
        f"sftp {{}} -B 4096 -b batch {box}.tidepool": "-l 80",
        f"{rsync} {{}} data {box}.tidepool:/in/rsync": "--bwlimit 10",
    }
    with socket.create_server(("127.0.0.1", 0)) as here, member.open_stdio() as tools:
        terminal = open_terminal(f"-R 9090:127.0.0.1:{here.getsockname()[1]} {box}.tidepool")
        terminal.type("kept=6; echo set $kept")
        terminal.expect("set 6")
        call = tools.start("run_command", sandbox=box, command=WAITING, timeout_s=600)
        broken = [start(line.format(rate)) for line, rate in transfers.items()]
        broken.append(start(f"ssh {box}.tidepool 'cat >/in/ssh'"))
        wait_until("all have begun", lambda: len(member.list_files(box, "/in")) == 4)
        wait_until("the call runs", lambda: "starts" in member.list_files(box, "/"))
        member.ask(f"checkpoint create {box}")
        inject_fault(f"kill-host lab~{box}")

        for process in broken:
            assert process.wait() != 0, process.args
            assert b"tidepool: error: " in process.stderr.read(), process.args
        terminal.expect("the session goes on")
        # The restored listener may take a call before its successor starts.
        terminal.type("while sleep 0.5; do echo $((kept * 7)) >/dev/tcp/127.0.0.1/9090; done")
        with here.accept()[0] as peer:
            assert peer.makefile().read() == "42\n"
        tools.call("write_file", sandbox=box, path="/go", content="")
        assert call.result()["stdout"] == "1\n"

    for line in transfers:
        member.run(line.format("").replace("4096", "32768"))
    sums = member.execute(box, "cd /in; md5sum scp sftp rsync").split()[::2]
    assert sums == member.run("md5sum data").split()[:1] * 3
    terminal.process.kill()
    wait_until("no command is left", lambda: member.ask(f"command list {box}") == [])


@long
def test_claude_code_forks_fails_and_rolls_back(member, start):
    main, trial = {"sandbox": "work"}, {"sandbox": "trial"}
    steps = [
        ("create_sandbox", {"name": "work", "image": "small"}),
        ("write_file", main | {"path": "/code/answer", "content": "41\n"}),
        ("fork", main | {"name": "trial"}),
        ("run_command", trial | {"command": f"rm -r /code; {WAITING}; false", "timeout_s": 600}),
        ("rollback", trial | {"checkpoint": "@1"}),
        ("edit_file", trial | {"path": "/code/answer", "old_text": "41", "new_text": "42"}),
        ("merge", main | {"from": "trial"}),
        ("diff", main | {"from": "@2", "dir": "/code"}),
    ]
    script = "".join(f"mcp__tidepool__{tool} {json.dumps(values)}\n" for tool, values in steps)
    (member.directory / "script").write_text(script)
    address = start("tidepool-model-server script").stdout.readline().split()[-1].decode()
    member.env |= {
        "HOME": str(member.directory),
        "ANTHROPIC_BASE_URL": f"http://{address}",
        "ANTHROPIC_API_KEY": "scripted",
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    }
    claude = shlex.quote(os.environ["TIDEPOOL_TEST_CLAUDE"])
    member.run(f"{claude} mcp add tidepool -- tidepool mcp")
    options = "--allowedTools mcp__tidepool --output-format stream-json --verbose"
    with (member.directory / "transcript").open("w+") as transcript:
        agent = start(f"{claude} -p work {options}", stdout=transcript)
        agent.stdin.close()

        def has_begun():
            assert agent.poll() is None, (member.directory / "transcript").read_text()
            return member.attempt("tidepool cp trial:/starts -")[0] == 0

        wait_until("the failing command runs", has_begun)
        inject_fault("kill-host lab~trial")
        wait_until("it runs again", has_begun)
        member.execute("trial", "touch /go")
        assert agent.wait() == 0
        transcript.seek(0)
        answers = [line for line in map(json.loads, transcript) if line["type"] == "user"]

    results = [answer["message"]["content"][0] for answer in answers]
    assert len(results) == len(steps) and not any(r.get("is_error") for r in results), results
    failed = json.loads(results[3]["content"])
    assert (failed["exit_code"], failed["stdout"]) == (1, "1\n")
    assert "-41\n+42\n" in json.loads(results[7]["content"])["patch"]
    assert member.execute("work", "test ! -e /starts && cat /code/answer") == "42\n"
