"""Measures the CPU time of bytes on their way into a host's own store, and back into memory."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from benches.machine import flush_disk
from stages import IMAGE, Stage

# The threads of a store node that more cores do not multiply.
SINGLE_THREADS = ("store-bodies", "store-driver", "store-syncs")
PORT = 7000
HEAP_SERVER = f"""
import mmap, os, socket, sys
heap = mmap.mmap(-1, int(sys.argv[1]) << 20, mmap.MAP_PRIVATE)
while heap.tell() < len(heap):
    heap.write(os.urandom(1 << 20))
server = socket.create_server(("127.0.0.1", {PORT}))
if os.fork():
    os._exit(0)
for stream in range(3):
    os.close(stream)
while True:
    with server.accept()[0] as connection:
        connection.recv(99)
        connection.sendall(b"%d" % len(heap[::4096]))
"""
# Work that a request leaves to the background counts too.
SETTLE_S = 1


def read_machine_cpu_s() -> float:
    """Includes the threads of the kernel, which write files back."""
    user, nice, system, _idle, _iowait, irq, softirq = Path("/proc/stat").read_text().split()[1:8]
    return sum(map(int, (user, nice, system, irq, softirq))) / os.sysconf("SC_CLK_TCK")


def measure_cpu_s(work: Callable[[], object]) -> float:
    before = read_machine_cpu_s()
    work()
    time.sleep(SETTLE_S)
    return read_machine_cpu_s() - before


def read_thread_cpu_s(pid: int) -> dict[str, float]:
    times = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (name := (task / "comm").read_text().strip()) in SINGLE_THREADS:
                times[name] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return times


def write_random_bytes(file: Path, megabytes: int) -> None:
    with file.open("wb") as out:
        out.writelines(os.urandom(10**6) for _ in range(megabytes))


def measure_data(stage: Stage, megabytes: int) -> dict[str, float]:
    """Returns CPU seconds."""
    api, file = stage.add_host("host"), stage.directory / "random"
    write_random_bytes(file, megabytes)
    api.create("keyed", IMAGE)
    flush_disk(stage.directory)
    path = "sandboxes/keyed/files/content?path=/upload&key=upload"
    upload_s = measure_cpu_s(lambda: api.call("PUT", path, file))
    # The store would not take the same bytes again.
    write_random_bytes(file, megabytes)
    api.create("files", IMAGE)
    api.call("PUT", "sandboxes/files/files/content?path=/upload&defer=true", file)
    file.unlink()
    flush_disk(stage.directory)
    before = read_thread_cpu_s(api.pid)
    commit_s = measure_cpu_s(lambda: api.exec("files", "true"))
    thread_s = max(now - before[name] for name, now in read_thread_cpu_s(api.pid).items())
    api.forget("files")
    api.forget("keyed")

    mebibytes = megabytes * 1024 // 1000
    api.create("heap", IMAGE)
    api.exec("heap", "python3", "-c", HEAP_SERVER, str(mebibytes))
    api.check_processes_saved("heap")
    api.call("DELETE", "sandboxes/heap")
    flush_disk(stage.directory)
    time.sleep(SETTLE_S)

    def restore_and_read() -> None:
        api.work("sandboxes/heap/restore", {})
        if (pages := api.ask_port("heap", PORT, "read")) != str(mebibytes * 256):
            raise ChildProcessError(f"the restored server has read {pages!r} pages")

    read_s = measure_cpu_s(restore_and_read)
    of_files = {"upload_cpu": upload_s, "commit_cpu": commit_s, "node_thread": thread_s}
    return of_files | {"read_all_cpu": read_s}
