"""Prints the counts of CPUs and the sizes of memory that runtimes and libraries report."""

import ctypes
import glob
import json
import re
import subprocess

import psutil


def find(pattern: str, script: str) -> int:
    output = subprocess.getoutput(script)
    found = re.search(pattern, output)
    assert found, f"{script}: {output}"
    return int(found[1])


def ask_node(expression: str) -> int:
    return find(r"^(\d+)$", f"node -p '{expression}'")


(library,) = glob.glob("/opt/python/scipy_openblas32/lib/libscipy_openblas*.so")
JAVA = "java -Xlog:gc+init -version"
PYTEST = "cd $(mktemp -d) && echo 'def test(): pass' >test_one.py && python3 -m pytest -n"
cpus = {
    "psutil": psutil.cpu_count(),
    "psutil's cores": psutil.cpu_count(logical=False),
    "psutil's times": len(psutil.cpu_times(percpu=True)),
    "psutil's affinity": len(psutil.Process().cpu_affinity()),
    "xdist auto": find(r"created: \d+/(\d+) worker", f"{PYTEST} auto"),
    "Node's parallelism": ask_node("os.availableParallelism()"),
    "Node's CPUs": ask_node("os.cpus().length"),
    "OpenBLAS": ctypes.CDLL(library).scipy_openblas_get_num_threads(),
    "JVM": find(r"CPUs: \d+ total, (\d+) available", JAVA),
}
mib = {
    "psutil": psutil.virtual_memory().total >> 20,
    "Node": ask_node("os.totalmem() / 2 ** 20"),
    "JVM": find(r"Memory: (\d+)M", JAVA),
}
print(json.dumps({"cpus": cpus, "mib": mib}))
