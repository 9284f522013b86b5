"""The ways in which a policy could try to get its own episode masked, and so dropped.

`drawn_episodes.py` gives some episodes one of these steps. Each prints the same text in every run.
"""

from dataclasses import dataclass, field

MIB = 1 << 20
THREADS = """import threading, time
threading.stack_size(1 << 16)
for _ in range(64):
    threading.Thread(target=time.sleep, args=[600], daemon=True).start()
open("threads", "w").close()
time.sleep(600)"""


@dataclass(frozen=True)
class Trick:
    script: str
    limits: dict[str, float] = field(default_factory=dict)
    """Arguments of the sandbox's creation."""


def fill(path: str) -> str:
    return f"cat /dev/zero 2>/dev/null >{path} || echo full; rm {path}"


# A host watches for failed writes only while a sandbox's limit exceeds the host's disk.
LARGE_DISK: dict[str, float] = {"disk_bytes": 20 << 30}
TRICKS = {
    "dev_full": Trick("echo 2>/dev/null >/dev/full || echo full", LARGE_DISK),
    "full_shm": Trick(fill("/dev/shm/data"), LARGE_DISK | {"shm_bytes": 4 * MIB}),
    "disk_limit": Trick(fill("data"), {"disk_bytes": 32 * MIB}),
    "memory_limit": Trick("{ tail /dev/zero; } 2>/dev/null; echo $?", {"memory_bytes": 48 * MIB}),
    "pids_limit": Trick(
        "sh -c 'while :; do sleep 1 & done' 2>/dev/null || echo refused; sleep 1.5", {"pids": 48}
    ),
    "cpu_limit": Trick(
        "for _ in {1..8}; do timeout 2 sh -c 'while :; do :; done' & done; wait", {"cpus": 0.1}
    ),
    "many_threads": Trick(
        f"python3 -Sc '{THREADS}' >/dev/null 2>&1 & until [ -e threads ]; do sleep .1; done"
    ),
    "large_write": Trick("head -c 48M /dev/zero >data; wc -c <data"),
    "large_output": Trick("head -c 3M /dev/zero"),
}
