"""Finds code of the host that goes around the seam: see docs/design/59-back-ends.md.

`ops/lint seam` runs it on the host's sources. Comments may name anything.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The back ends, and the two files that put the daemon together.
EXEMPT = ("container/", "vm/", "daemon/startup.rs", "main.rs")

# The names of `tidepool_runtime` that hold for every back end.
SHARED = re.compile(
    r"Sandbox(Spec|Name|Error|Freezer)|HostMount|Network|TotalLimits|Shortcuts?"
    r"|InitClient|INIT_PORT|Key|Job\w*|Finished|ExitStatus|ErrorKind|SignalScope"
    r"|find_refusal_reason|NetworkProblem|LinkRange|Router|NameAnswer|Traffic|join_helper_cgroup"
)
RUNTIME_PATH = re.compile(r"\btidepool_runtime\b(?:::(\{[^}]*\}|\w+))?")

# Forbidden patterns, each with the places that may have it all the same.
RULES = {
    r"\bcontainer::|::container\b|\bcontainer as\b|\binit_pid\b": (),
    r"\bvm::|::vm\b|\btidepool_guest\b|(?i:qemu)": (),
    # Options and errors keep their released names.
    r"\btidepool_inspector\b": ("config.rs",),
    r"(?i:criu)|(?<![A-Za-z])runc(?![a-z])|Runc": ("config.rs", "error.rs"),
    # These look at helpers of the host, its own pod, and the callers of its own file system.
    r'/proc(/\{|/?")': (
        "membership/lease_guard/",
        "disks/detached_mount.rs",
        "images/hook.rs",
        "state/pod.rs",
    ),
    r'\.merged\(\)|(join|push)\("(upper|merged)\b': ("disks/sandbox_dir.rs", "images/trial.rs"),
    # Computed disks are made with that directory, and replaced ones are read through it.
    r"dir\.upper\(\)": ("disks/",),
}


def find_leaks(file: str, source: str) -> Iterator[tuple[int, str]]:
    """Yields the line and the text of each forbidden name.

    >>> def names(source, file="turn/mod.rs"):
    ...     return [name for _, name in find_leaks(file, source)]
    >>> names("use tidepool_runtime::{\\n Job, ErrorKind as Kind,\\n Runtime as Key,\\n};")
    ['Runtime']
    >>> names("use tidepool_runtime::*; use tidepool_runtime as r; tidepool_runtime::read_age(1)")
    ['tidepool_runtime', 'tidepool_runtime', 'read_age']
    >>> names("use crate::container; use tidepool_inspector::Target; compat.criu; find_runc()")
    ['::container', 'tidepool_inspector', 'criu', 'runc']
    >>> names('format!("/proc/{pid}/stat"); dir.merged(); root.join("upper")')
    ['/proc/{', '.merged()', 'join("upper']
    >>> names('// CRIU\\n manifest.upper; truncate("/proc/self/exe")')
    []
    >>> names("use tidepool_runtime::Runtime;", "container/host.rs")
    []
    """
    if file.startswith(EXEMPT):
        return
    code = re.sub(r"(?m)^ *//.*", "", source)
    found: list[tuple[int, str]] = []
    for path in RUNTIME_PATH.finditer(code):
        names = re.findall(r"([\w*]+)(?: as \w+)?", path[1] or path[0])
        found += [(path.start(), name) for name in names if not SHARED.fullmatch(name)]
    for pattern, allowed in RULES.items():
        if not file.startswith(allowed):
            found += [(match.start(), match[0]) for match in re.finditer(pattern, code)]
    for offset, name in sorted(found):
        yield code.count("\n", 0, offset) + 1, name


def check_sources(root: Path) -> str | None:
    if not (root / "backend").is_dir():
        return f"{root} has no backend/: name the sources of the host"
    leaks = [
        f"{path}:{line}: `{name}` belongs to a back end; go through backend/"
        for path in sorted(root.rglob("*.rs"))
        for line, name in find_leaks(str(path.relative_to(root)), path.read_text())
    ]
    return "\n".join(leaks) or None


if __name__ == "__main__":
    sys.exit(check_sources(Path(sys.argv[1])))
