from conftest import BINARIES, ROOTS, long, run
from hosts import run_hosts

START = """cd /root; mkdir -p image/bin real fused; cp /bin/busybox image/bin
# dockerd would give an emulated containerd too little time.
containerd >containerd.log 2>&1 &
until grep -qs booted containerd.log; do sleep 1; done
dockerd >dockerd.log 2>&1 &
until docker info >/dev/null 2>&1; do kill -0 $! || { cat dockerd.log; exit 1; }; sleep 1; done
tar -cC image . | docker import - tiny
docker run -d --name counter -p 127.0.0.1:80:80 tiny busybox sh -c \\
    'n=0; while n=$((n + 1)); do echo $n | busybox nc -l -p 80; done'

bindfs real fused; mkfifo lines commands
cat <>lines >fused/log 2>&1 &
gdb -q --args /bin/echo finished <>commands >gdb.log 2>&1 &
printf 'set breakpoint pending on\\nbreak write\\nrun\\n' >commands
until grep -q 'Breakpoint 1,' gdb.log; do sleep 1; done"""
COUNT = "until bash -c 'head -n 1 </dev/tcp/127.0.0.1/80' 2>/dev/null | grep .; do sleep 1; done"
GO_ON = """cd /root; echo written >lines; printf 'delete\\ncontinue\\n' >commands
until grep -q 'exited' gdb.log && [ -s real/log ]; do sleep 1; done
cat fused/log; grep -o '^finished' gdb.log; docker exec counter busybox echo inside"""


@long
def test_docker_fuse_and_gdb_go_on_at_another_host(outside):
    with run_hosts(BINARIES, outside, 3, ROOTS["docker"]) as [first, second, _]:
        first.cli("sandbox create a root")
        box = "a --timeout 10m"
        run(first, box, START)
        assert run(first, box, COUNT) == "1"
        fork = "fork a b --files-only --isolation container --key k"
        made = first.cli(fork)
        assert "/var/lib/docker" in made["processes_lost"]
        first.kill_machine()
        assert second.cli(fork)["sandbox"]["id"] == made["sandbox"]["id"]
        assert run(second, box, COUNT) == "2"
        assert run(second, box, GO_ON).split() == ["written", "finished", "inside"]
        assert second.cli("sandbox show a")["host"] != first.name
