"""Counts the CPU time of daemons, and the bytes that they receive."""

import itertools
import json
import os
import re
import time
from collections.abc import Iterable
from pathlib import Path

from benches.machine import BenchError, run

TABLES = itertools.count()


def read_cpu_s(pids: Iterable[int]) -> float:
    """Adds up the CPU time of processes, and of the children that they have waited for."""
    total = 0.0
    for pid in pids:
        # This is the id that clock_getcpuclockid(3) returns.
        total += time.clock_gettime((~pid << 3) | 2)
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total += (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    return total


class ReceivedBytes:
    """Counts the packets for a daemon's sockets, in the benchmark's own network."""

    def __init__(self, pid: int) -> None:
        self._table = f"received{next(TABLES)}"
        rules = []
        for protocol, option in (("udp", "-uanpH"), ("tcp", "-tlnpH")):
            own = [line for line in run("ss", option).splitlines() if f"pid={pid}," in line]
            ports = {re.findall(r":(\d+)\s", line)[0] for line in own}
            if not ports:
                raise BenchError(f"the daemon has no {protocol} socket")
            rules += [f"{protocol} dport {port} counter;" for port in ports]
        chain = f"chain in {{ type filter hook input priority 0; {' '.join(rules)} }}"
        run("nft", f"table inet {self._table} {{ {chain}; }}")

    def read(self) -> int:
        listed = json.loads(run("nft", "--json", "list", "table", "inet", self._table))
        rules = [item["rule"] for item in listed["nftables"] if "rule" in item]
        return sum(rule["expr"][-1]["counter"]["bytes"] for rule in rules)
