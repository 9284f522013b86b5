"""Prints the counts of CPUs and the sizes of memory that a plain image's programs report.

With the argument `serve`, it stays in the background, holds the files that show the size, and
reports what a running process sees.
"""

import ctypes
import glob
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

ADDRESS = "\0size"
CPU_DIR = "/sys/devices/system/cpu"
LIBC = ctypes.CDLL(None)


def run(script: str) -> int:
    return int(subprocess.check_output(script, shell=True))


def read_boot_time() -> int:
    """Returns the time from which the kernel counts the start of each process."""
    pairs = [(time.clock_gettime_ns(time.CLOCK_BOOTTIME), time.time_ns()) for _ in range(5)]
    return min(now - uptime for uptime, now in pairs) // 10**9


def serve() -> None:
    last = f"{CPU_DIR}/cpu{len(os.sched_getaffinity(0)) - 1}/topology"
    paths = ["/proc/meminfo", "/proc/stat", "/proc/cpuinfo", f"{CPU_DIR}/online"]
    held = [os.open(path, os.O_RDONLY) for path in [*paths, f"{last}/core_id"]]
    os.chdir(last)
    server = socket.socket(socket.AF_UNIX)
    server.bind(ADDRESS)
    server.listen()
    if os.fork():
        return
    fewest = len(os.sched_getaffinity(0))
    while True:
        with server.accept()[0] as client:
            cpus = len(os.sched_getaffinity(0))
            fewest = min(fewest, cpus)
            assert 0 <= LIBC.sched_getcpu() < fewest
            kib = int(os.pread(held[0], 100, 0).split()[1])
            client.sendall(json.dumps([cpus, kib >> 10]).encode())


def look() -> dict[str, dict[str, int]]:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(ADDRESS)
        server_cpus, server_mib = json.loads(client.recv(100))
    stat = Path("/proc/stat").read_text()
    assert f"btime {read_boot_time()}\n" in stat, stat
    assert os.sysconf("SC_NPROCESSORS_CONF") >= server_cpus
    info = (ctypes.c_ulong * 16)()
    assert LIBC.sysinfo(info) == 0
    assert 0 < info[5] < info[4]
    cores = glob.glob(f"{CPU_DIR}/cpu[0-9]*/topology/core_cpus_list")
    cpus = {
        "running process": server_cpus,
        "nproc": run("nproc"),
        "get_nprocs": LIBC.get_nprocs(),
        "os.cpu_count": os.cpu_count() or 0,
        "os.sched_getaffinity": len(os.sched_getaffinity(0)),
        "cores": len({Path(core).read_text() for core in cores}),
        "/proc/cpuinfo": run("grep -c ^processor /proc/cpuinfo"),
        "/proc/stat": stat.count("\ncpu"),
        "lscpu": run("lscpu --online --parse=cpu | grep -c '^[0-9]'"),
        "GOMAXPROCS": int(os.environ["GOMAXPROCS"]),
    }
    mib = {
        "open file": server_mib,
        "free": run("free -m | awk '/Mem:/ { print $2 }'"),
        "sysconf": os.sysconf("SC_PHYS_PAGES") >> 8,
        "get_phys_pages": LIBC.get_phys_pages() >> 8,
        "sysinfo": info[4] >> 20,
    }
    return {"cpus": cpus, "mib": mib}


if sys.argv[1:] == ["serve"]:
    serve()
else:
    print(json.dumps(look()))
