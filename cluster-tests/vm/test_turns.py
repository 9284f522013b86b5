import base64
import contextlib
import itertools
import os
import re
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from conftest import BINARIES, COUNT, COUNTER, ROOTS, long, recover, refused, run
from hosts import run_hosts
from launcher import wait_until

RANDOM = "od -An -N16 -tx1 /dev/urandom"
POWER_OFF = "python3 -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)'"


@pytest.fixture
def cluster(outside):
    with run_hosts(BINARIES, outside, 3, ROOTS["lean"]) as hosts:
        yield {host.name: host for host in hosts}


def test_microvm_goes_on_at_another_host_with_its_files_processes_and_kernel_state(cluster):
    assert cluster["host-0"].cli("sandbox create a root")["isolation"] == "vm"
    host = cluster.pop(cluster["host-0"].cli("sandbox show a")["host"])
    assert run(host, "a", "uname -r") != os.uname().release
    [qemu] = host.list_pids()
    status = Path(f"/proc/{qemu}/status").read_text()
    assert re.search(r"(?s)Uid:\t[1-9].*CapPrm:\t0+\n.*NoNewPrivs:\t1\nSeccomp:\t2", status)

    write = host.exec("a", "echo one >/root/note")["turn"]
    read = host.exec("a", "cat /root/note")["turn"]
    found = write["verdict"], read["verdict"], read["stats"]["sent_bytes"]
    # The guest's kernel may skip a probe that it has preempted, and doubt stores more.
    assert found == ("files", "clean", 0) or "kernel skipped" in str(host.cli("turn list a"))
    run(host, "a", COUNTER)
    assert run(host, "a", COUNT) == "1"
    run(host, "a", "echo two >>/root/note")
    # This takes the interface down, and commands must not need it.
    run(host, "a", "echo 17 >/proc/sys/vm/swappiness; echo 0 >/sys/class/net/lo/flags")

    host.kill_machine()
    host = next(iter(cluster.values()))
    wait_until("it runs again", lambda: host.exec("a", "true"))
    assert host.cli("sandbox show a")["host"] in cluster
    assert host.cli("fork a b")["contents_verified"]
    for name in "ab":
        found = run(host, name, f"hostname; cat /root/note /proc/sys/vm/swappiness; {COUNT}")
        assert found.split() == [name, "one", "two", "17", "2"]
    host.cli("fork a c --files-only --isolation container")
    assert run(host, "c", "uname -r; cat /root/note").split() == [os.uname().release, "one", "two"]
    with refused("--mount"):
        host.cli("sandbox create d root --mount /tmp:/mnt")
    with refused("a cannot be resized: it is a microVM"):
        host.cli("sandbox resize a --memory 2G")
    assert base64.b64decode(host.cli("logs a --tail 1")["data"]).strip() == b"2"


@long
@pytest.mark.parametrize(
    ("change", "look"),
    [
        ("mount -t tmpfs none /mnt", "cat /proc/mounts"),
        (
            "mount -t tmpfs none /mnt\necho x >/mnt/f\necho y >>/mnt/f",
            "grep -r . /mnt /proc/mounts",
        ),
        ("hostname other", "hostname"),
        ("mkdir /sys/fs/cgroup/new", "ls /sys/fs/cgroup"),
        ("echo 1400 >/sys/class/net/lo/mtu", "cat /sys/class/net/lo/mtu"),
        ("echo x >/var/lib/docker/f\nrm /var/lib/docker/f", "ls /var/lib/docker"),
        ("echo x >/dev/shm/f\necho y >/dev/f", "ls /dev /dev/shm"),
        ("ipcmk -Q", "ipcs -q"),
    ],
)
def test_state_of_the_kernel_alone_is_a_change(host, change, look):
    host.cli("sandbox create a root")
    seen = run(host, "a", look)
    for line in change.splitlines():
        earlier, seen = seen, run(host, "a", f"{line} 2>&1; echo @; {look}").split("@")[1].strip()
        host.cli("restore --force a")
        assert earlier != seen == run(host, "a", look)


@long
def test_write_into_the_memory_of_a_sleeping_process_is_a_change(host):
    host.cli("sandbox create a root")
    pid = run(host, "a", "sleep 1d >/dev/null 2>&1 & echo $!")
    wait_until("it sleeps", lambda: host.exec("a", "true")["turn"]["verdict"] == "clean")
    code = f"""from ctypes import *
name, pair = create_string_buffer(b"sheep"), c_ulong * 2
arguments = int(open("/proc/{pid}/stat").read().split()[47])
CDLL(None).process_vm_writev({pid}, pair(addressof(name), 5), 1, pair(arguments, 5), 1, 0)"""
    run(host, "a", f"python3 -Bc '{code}'")
    host.cli("restore --force a")
    assert run(host, "a", f"head -c 5 /proc/{pid}/cmdline") == "sheep"


@long
def test_restores_set_the_clock_and_draw_other_random_numbers(host):
    host.cli("sandbox create a root")
    run(host, "a", f"{RANDOM}; date -s 2001-01-01")
    drawn = set()
    for name in "bc":
        before = int(time.time())
        host.cli("fork a", name)
        drawn.add(run(host, name, RANDOM))
        assert before <= int(run(host, name, "date +%s"))
    assert len(drawn) == 2


@long
def test_files_cross_between_the_back_ends_with_their_identity(host):
    look = "cd /root; stat -c '%n %i %h %a %u %s %y %z' d d/*; cksum d/f; ls /etc/issue*"
    host.cli("sandbox create a root --isolation container")
    run(host, "a", "cd; mkdir d; head -c 3M /dev/urandom >d/f; ln d/f d/g; rm /etc/issue")
    with refused("--files-only"):
        host.cli("fork a b --isolation vm")
    for old, new, isolation in [("a", "b", "vm"), ("b", "c", "container")]:
        seen = run(host, old, f"cd; echo more >>d/f; ln -s f d/{new}; chown 7 d/g; {look}")
        host.cli(f"fork {old} {new} --files-only --isolation {isolation}")
        assert run(host, new, look) == seen


@long
def test_restart_pause_sleep_rollback_merge_and_backup_keep_the_memory(host, tmp_path):
    host.cli("sandbox create a root --cpus 2 --memory 256M")
    first = host.exec("a", COUNTER)["turn"]["turn"]
    host.kill_daemon()
    host.revive()
    assert run(host, "a", f"nproc; {COUNT}") == "2\n1"
    host.cli("sandbox pause a")
    host.kill_daemon()
    host.revive()
    host.cli("sandbox resume a")
    host.cli("sandbox sleep a")
    assert run(host, "a", COUNT) == "2"
    host.cli(f"rollback a --to @{first}")
    host.cli("fork a b")
    turn = host.exec("b", "echo merged >/etc/new")["turn"]["turn"]
    assert "etc/new" in str(host.cli(f"checkpoint diff b @{turn - 1} @{turn}"))
    host.cli("checkpoint merge b --into a")
    host.cli("backup create --location", tmp_path)
    host.remove_sandboxes()
    host.cli("gc run")
    host.cli("backup restore a --location", tmp_path)
    wait_until("it is restored", lambda: host.cli("restore --force a"))
    assert run(host, "a", f"cat /etc/new; {COUNT}") == "merged\n1"


@long
def test_new_daemon_sends_only_the_changes_of_an_adopted_microvm(host):
    files = "/dev/shm/memory /root/disk"
    host.cli("sandbox create a root --memory 256M")
    run(host, "a", f"for file in {files}; do head -c 8M /dev/urandom >$file; done; {COUNTER}")
    [qemu] = host.list_pids()
    for is_upgrade in [False, True]:
        host.kill_daemon()
        if is_upgrade:
            # An upgrade discards this cache, which has the result of the host's trial.
            shutil.rmtree(host.state / "vm")
        host.revive()
        changed = host.exec("a", f"{RANDOM} | tee -a {files} >/dev/null; cksum {files}")
        assert 0 < changed["turn"]["stats"]["sent_bytes"] < 4 << 20
        assert host.list_pids() == [qemu]
    host.cli("restore --force a")
    assert run(host, "a", f"echo 1 >/proc/sys/vm/drop_caches; cksum {files}") == changed["text"]
    assert run(host, "a", COUNT) == "1"


@long
def test_guest_waits_for_space_on_its_host_and_goes_on(host_with_small_disk):
    host = host_with_small_disk
    host.cli("sandbox create a root --memory 256M")
    run(host, "a", COUNTER)
    fillers = [host.state / f"filler-{step}" for step in [32 << 20, 4096]]
    for filler in fillers:
        step = int(filler.name.removeprefix("filler-"))
        with filler.open("wb") as file, contextlib.suppress(OSError):
            for at in itertools.count(0, step):
                os.posix_fallocate(file.fileno(), at, step)
    with ThreadPoolExecutor() as pool:
        written = pool.submit(run, host, "a", "seq 500000 >/root/notes; sync; wc -l </root/notes")
        log = host.directory / "log"
        wait_until("it waits", lambda: "has waited for space" in log.read_text())
        for filler in fillers:
            filler.unlink()
        assert written.result() == "500000"
    assert run(host, "a", COUNT) == "1"
    recover(host, "a")
    assert run(host, "a", "seq 500000 | cmp - /root/notes && " + COUNT) == "2"


@long
def test_guest_that_fills_its_limits_or_crashes_loses_nothing(host):
    host.cli("sandbox create a root --memory 256M --disk 64M")
    run(host, "a", COUNTER)
    assert "No space" in host.exec("a", "head -c 99M /dev/zero >/full")["text"]
    assert host.exec("a", "rm /full; exec tail /dev/zero")["status"] == {"signal": signal.SIGKILL}
    assert run(host, "a", COUNT) == "1"
    for script, why in [
        ("echo c >/proc/sysrq-trigger", "kernel panic: sysrq triggered crash"),
        ("echo b >/proc/sysrq-trigger", "its kernel asked for a reboot"),
        (POWER_OFF, "a program powered it off"),
    ]:
        with refused("ended|died|dead"):
            host.exec("a", script)
        wait_until("it is dead", lambda: host.cli("sandbox show a")["state"] == "dead")
        wait_until("it is restored", lambda: host.cli("restore --force a"))
        assert host.cli("sandbox show a")["last_death"]["detail"].startswith(why)
    assert run(host, "a", COUNT) == "2"


@long
def test_flags_of_files_come_back_without_a_machine(host):
    look = "lsattr -d /etc/hosts /root /root/log"
    host.cli("sandbox create a root")
    run(host, "a", "touch /root/log")
    flags = run(host, "a", f"chattr +i /etc/hosts /root; chattr +a /root/log; {look}")
    host.cli("fork a b --files-only")
    assert run(host, "b", look) == flags
    flags = run(host, "b", f"chattr -ai /root /root/log; {look}")
    host.cli("restore --force --files-only b")
    assert run(host, "b", look) == flags
    host.cli("checkpoint merge b --into a")
    assert run(host, "a", look) == flags


@long
def test_idle_guest_falls_asleep_and_a_busy_one_does_not(host):
    host.cli("sandbox create busy root --sleep-after 10s")
    run(host, "busy", "while :; do :; done >/dev/null 2>&1 &")
    host.cli("sandbox create idle root --sleep-after 10s")
    wait_until("it sleeps", lambda: host.cli("sandbox show idle").get("asleep_since_ms"))
    assert host.cli("sandbox show busy")["state"] == "running"
