"""OpenSSH's programs and rsync, against an image without sshd."""

import fcntl
import os
import pty
import shlex
import signal
import socket
import struct
import subprocess
import termios
import threading
from concurrent.futures import ThreadPoolExecutor

from cluster import long

from conftest import operate
from launcher import wait_until
from members import Terminal

# Answers each connection with its bytes in capitals, once they have ended.
SERVER = """python3 -c '
import os, socket
server = socket.create_server(("127.0.0.1", 8080))
is_child = os.fork() == 0
while is_child:
    with server.accept()[0] as peer:
        peer.sendall(peer.makefile("rb").read().upper())' >/dev/null 2>&1"""


def test_client_may_insist_on_its_algorithms(member, box):
    for option in [
        "KexAlgorithms=diffie-hellman-group14-sha256",
        "KexAlgorithms=diffie-hellman-group16-sha512",
        "Ciphers=aes128-ctr",
        "Ciphers=aes256-gcm@openssh.com",
    ]:
        assert member.run(f"ssh -o ControlPath=none -o {option} {box}.tidepool echo in") == "in\n"


def test_command_has_its_streams_user_and_exit_code(member, box):
    assert member.execute(box, "find /usr -name sshd -o -name sftp-server") == ""
    line = f"ssh -o SetEnv=A=b {box}.tidepool 'cat; echo $A $PWD $0 >&2; exit 7'"
    assert member.attempt(line, b"\0\xff") == (7, b"\0\xff", "b /root /bin/bash\n")
    assert member.run(f"tidepool ssh nobody@{box} echo '$(id -un)' '$PWD'") == "nobody /\n"
    assert member.run(f"tidepool ssh {box}", b"echo $((6 * 7))") == "42\n"
    for line, cause in [(f"eve@{box} id", 'no user named "eve"'), ("absent id", "absent")]:
        code, _, errors = member.attempt(f"tidepool ssh {line}")
        assert code == 255 and cause in errors, errors
    code, _, errors = member.attempt('tidepool ssh "a\'b"')
    assert code == 2 and "cannot name a sandbox" in errors


def test_command_that_writes_before_it_reads_gets_all_of_a_large_input(member, box):
    script = "head -c 4M /dev/zero; wc -c >&2"
    code, output, errors = member.attempt(f"ssh {box}.tidepool '{script}'", bytes(12 << 20))
    assert (code, len(output), errors) == (0, 4 << 20, f"{12 << 20}\n")


def test_channel_whose_reader_has_left_holds_up_no_other(member, box, start):
    shared = f"-S control {box}.tidepool"
    start(f"ssh -M -N {shared}")
    wait_until("the connection is open", (member.directory / "control").exists)
    flood = start(f"ssh -n {shared} yes")
    assert flood.stdout.read(1 << 19) == b"y\n" * (1 << 18)
    assert member.run(f"ssh {shared} echo beside") == "beside\n"
    flood.stdout.close()
    flood.wait()
    wait_until("the command ends", lambda: member.ask(f"command list {box}") == [])


def test_copied_tree_is_checkpointed_and_comes_back_equal(member, box, rsync):
    tree = member.directory / "tree"
    (tree / "a b/empty").mkdir(parents=True)
    (tree / "a b/large").write_bytes(os.urandom(1 << 20))
    (tree / os.fsdecode(b"caf\xe9")).write_text("latin-1")
    (tree / "run").touch(0o750)
    os.utime(tree / "run", (86400, 86400))
    member.run(f"scp -rp tree {box}.tidepool:by-scp")
    member.run(f"{rsync} -a tree/ {box}.tidepool:by-rsync")
    member.ask(f"restore {box} --force")
    member.run(f"scp -rp {box}.tidepool:by-rsync from-scp")
    member.run(f"{rsync} -a -e 'tidepool ssh' {box}:by-scp/ from-rsync")
    for copy in ["from-scp", "from-rsync"]:
        member.run(f"diff -r tree {copy}")
        assert member.run(f"stat -c '%a %Y' {copy}/run") == "750 86400\n"


def test_sftp_changes_files_with_the_rights_of_its_user(member, box):
    (member.directory / "whole").write_text("0123456789")
    member.execute(box, "printf 0123 >/tmp/part; touch /tmp/gone")
    script = """cd /tmp
        reput whole part
        mkdir dir
        put -f whole dir/old
        rename dir/old dir/new
        ln -s new dir/soft
        ln dir/new dir/hard
        chmod 4711 dir/new
        chgrp 8 dir/new
        chgrp -h 9 dir/soft
        cp part dir/copy
        rm gone
        df
        ls -l dir
        get part"""
    listed = member.run(f"sftp -b - {box}.tidepool", script.encode())
    rows = {words[-1]: words[:5] for words in map(str.split, listed.splitlines())}
    assert rows["hard"] == ["-rwx--x--x", "2", "root", "mail", "10"], listed
    assert rows["soft"][3] == "news", listed
    member.run(f"scp whole '{box}.tidepool:~bin/by-name'")
    member.run(f"scp -r '{box}.tidepool:~/../tmp/dir' .")
    assert member.execute(box, "cat /bin/by-name") == "0123456789"
    assert (member.directory / "dir/copy").read_text() == "0123456789"
    assert (member.directory / "part").read_text() == "0123456789"
    assert member.execute(box, "ls /tmp; readlink /tmp/dir/soft") == "dir\npart\nnew\n"
    for line, cause in [("put whole /etc", "Permission denied"), ("get /absent", "not found")]:
        code, _, errors = member.attempt(f"sftp -b - nobody@{box}.tidepool", line.encode())
        assert code == 1 and cause in errors, errors


def test_file_that_sftp_has_confirmed_outlives_a_restore_within_the_session(member, box, start):
    (member.directory / "note").write_text("kept")
    sftp = Terminal(start(f"sftp -b - {box}.tidepool", stderr=subprocess.STDOUT))
    sftp.type("put note\n!echo con''firmed")
    sftp.expect("confirmed")
    member.ask(f"restore {box} --force")
    assert member.execute(box, "cat /root/note") == "kept"
    wait_until("the restored server ends", lambda: member.ask(f"command list {box}") == [])
    sftp.type("get note back\nbye")
    assert sftp.process.wait() == 0 and (member.directory / "back").read_text() == "kept"
    assert "(change by scp or SFTP)" in member.run(f"tidepool turn list {box}")


def test_ports_are_forwarded_in_both_directions(member, box, start, tmp_path):
    member.execute(box, SERVER)
    here = socket.create_server(("127.0.0.1", 0))

    def greet():
        with here, here.accept()[0] as peer:
            peer.sendall(b"hello " + peer.makefile("rb").read())

    threading.Thread(target=greet, daemon=True).start()
    inward = f"-L {tmp_path}/open:localhost:8080 -L {tmp_path}/other:example.test:8080"
    outward = f"-R 9090:127.0.0.1:{here.getsockname()[1]}"
    line = f"tidepool ssh {inward} {outward} {box} 'echo ready; cat'"
    session = Terminal(start(line, stderr=subprocess.STDOUT))
    session.expect("ready")

    def call(name, data):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(tmp_path / name))
            # Even an empty write fails if `ssh` has refused the connection already.
            if data:
                connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            return connection.makefile("rb").read()

    assert call("open", b"ab" * 500_000) == b"AB" * 500_000
    assert call("other", b"") == b""
    session.expect("only ports of the sandbox's localhost")
    caller = """import socket
peer = socket.create_connection(("127.0.0.1", 9090))
peer.sendall(b"box"); peer.shutdown(socket.SHUT_WR); print(peer.makefile().read())"""
    assert member.execute(box, f"python3 -c {shlex.quote(caller)}") == "hello box\n"
    line = f"tidepool ssh -o ExitOnForwardFailure=yes -R 8080:localhost:1 {box} true"
    code, _, errors = member.attempt(line)
    assert code == 255 and "Address already in use" in errors, errors
    # A fork has the listener without its client. Only there may another session take the port.
    member.ask(f"fork {box} {box}-fork")
    take = "tidepool ssh -o ExitOnForwardFailure=yes -R 9090:localhost:1"
    member.run(f"{take} {box}-fork true")
    member.ask(f"sandbox rm {box}-fork --forget")
    assert member.attempt(f"{take} {box} true")[0] == 255
    session.process.kill()
    wait_until("its commands end", lambda: member.ask(f"command list {box}") == [])


def test_terminal_follows_its_size_and_goes_on_after_restores(member, box, start):
    ours, theirs = pty.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 30, 100, 0, 0))
    ssh = start(f"tidepool ssh {box}", stdin=theirs, stderr=subprocess.STDOUT)
    os.close(theirs)
    with open(ours, "wb") as ssh.stdin:
        terminal = Terminal(ssh)
        terminal.expect("# ")
        terminal.type("kept=6; stty size")
        terminal.expect("30 100")
        member.ask(f"checkpoint create {box}")
        fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 40, 120, 0, 0))
        ssh.send_signal(signal.SIGWINCH)
        terminal.type("until stty size | grep 120; do sleep 0.1; done")
        terminal.expect("40 ")
        member.ask(f"restore {box} --force")
        terminal.expect("the session goes on")
        terminal.type("echo $((kept * 7)) $(stty size)")
        terminal.expect("42 40 120")
        member.ask(f"rollback {box} --to @1")
        terminal.expect("the session starts anew")
        terminal.type("exit $((kept + 3))")
        assert ssh.wait() == 3


def test_terminal_leaves_the_alternate_screen_when_a_rollback_ends_its_command(
    member, box, open_terminal
):
    terminal = open_terminal(f"{box}.tidepool 'printf \"\\033[?1049hfull\"; cat'")
    terminal.expect("full")
    member.ask(f"rollback {box} --to @1")
    terminal.expect("\x1b[?1047l")
    assert terminal.process.wait() == 255


def test_filter_prints_after_its_command_and_no_download_is_logged(member, box):
    script = "exec > >(sleep 0.2; tr a-z A-Z); echo download; echo note >&2"
    assert member.run(f"ssh -n {box}.tidepool '{script}'") == "DOWNLOAD\n"
    assert member.run(f"ssh -n {box}.tidepool 'sleep 999 & echo left'") == "left\n"
    assert member.attempt(f"tidepool logs {box}")[1:] == (b"", "note\n")


def test_master_ends_with_its_sandbox(member, box, start):
    master = start(f"ssh -M -N -S control {box}.tidepool")
    wait_until("the connection is open", (member.directory / "control").exists)
    member.ask(f"sandbox rm {box} --forget")
    member.ask(f"sandbox create {box} small")
    assert member.attempt(f"ssh -n -S control {box}.tidepool true")[0] == 255
    master.wait()


def test_move_names_a_command_with_input_and_waits_for_no_idle_session(
    member, box, start, open_terminal
):
    sftp = Terminal(start(f"sftp -b - {box}.tidepool", stderr=subprocess.STDOUT))
    sftp.type("mkdir /made\ncd /made\n!echo con''firmed")
    sftp.expect("confirmed")
    wait_until("the idle server ends", lambda: member.ask(f"command list {box}") == [])
    reader = Terminal(start(f"ssh {box}.tidepool 'echo reading; cat'"))
    reader.expect("reading")
    terminal = open_terminal(f"-R 0.0.0.0:9090:localhost:1 {box}.tidepool")
    terminal.type("kept=6; echo set $kept")
    terminal.expect("set 6")
    before_move = member.ask(f"checkpoint create {box}")["turn"]
    here = member.ask(f"sandbox show {box}")["host"]
    other = next(host["name"] for host in operate("host list") if host["name"] != here)
    assert "echo reading; cat" in str(operate(f"host drain {here} --dry-run")["warnings"])
    with ThreadPoolExecutor() as pool, reader.keys:
        moved = pool.submit(operate, f"sandbox move lab~{box} {other}")
        show = f"tidepool sandbox show {box}"
        wait_until("the move names the command", lambda: "echo reading; cat" in member.run(show))
    assert moved.result() and reader.process.wait() == 0
    assert member.ask(f"sandbox show {box}")["host"] == other
    sftp.type("mkdir later\nbye")
    assert sftp.process.wait() == 0 and member.execute(box, "ls /made") == "later\n"
    terminal.expect("the session goes on")
    terminal.type("until : </dev/tcp/::1/9090; do sleep 0.1; done; echo $((kept * 7))")
    terminal.expect("42")

    # The checkpoint has a listener whose end the move has journaled.
    terminal.type("exit 0")
    assert terminal.process.wait() == 0
    wait_until("its commands end", lambda: member.ask(f"command list {box}") == [])
    member.ask(f"rollback {box} --to @{before_move}")
    member.attempt(f"ssh -n -R 9090:localhost:1 {box}.tidepool true")
    turns = member.ask(f"turn list {box}")
    told = [(turn["command"], turn.get("incidents")) for turn in turns]
    assert not any(turn["masked"] for turn in turns), str(told)


@long
def test_sftp_client_that_polls_holds_up_no_move(member, box, start):
    sftp = Terminal(start(f"sftp -b - {box}.tidepool", stderr=subprocess.STDOUT))

    def poll():
        sftp.type("ls /\n!sleep 1; echo pol''led")
        sftp.expect("polled")

    poll()
    here = member.ask(f"sandbox show {box}")["host"]
    other = next(host["name"] for host in operate("host list") if host["name"] != here)
    with ThreadPoolExecutor() as pool, sftp.keys:
        moved = pool.submit(operate, f"sandbox move lab~{box} {other}")
        wait_until("the sandbox has moved", lambda: poll() or moved.done())
        poll()
    assert moved.result() and sftp.process.wait() == 0
