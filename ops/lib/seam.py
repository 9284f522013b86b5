"""Finds code that goes around the seam: see docs/design/59-back-ends.md.

`ops/lint seam` runs it on the sources of the host and of the runtime. Comments may name anything.
"""

import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

Leaks = Iterator[tuple[int, str]]

# The files that put the daemon together.
EXEMPT = ("daemon/startup.rs", "daemon/tests/rig.rs", "main.rs")

# The modules, types and programs of each back end, in both crates.
CONTAINER = (
    r"\bcontainer::|::container\b|\bcontainer as\b|\bContainers\b|\binit_pid\b"
    r"|(?i:criu)|(?<![A-Za-z])runc(?![a-z])|Runc"
)
VM = r"\bvm::|::vm\b|\bvm as\b|\bVms\b|\btidepool_guest\b|(?i:qemu)"

# The names that each folder of the runtime must not have.
RUNTIME_RULES = {
    "container/": VM,
    "checkpoint/": VM,
    "vm/": CONTAINER,
    "resources/": rf"{CONTAINER}|{VM}|\bcheckpoint::",
    "root/": rf"\bcontainer::|::container\b|\bContainers\b|{VM}",
}
# Stored records have this field.
RECORD_FIELD = "criu_timeout"

# The names of `tidepool_runtime` that hold for every back end.
SHARED = re.compile(
    r"Sandbox(Spec|Name|Error|Freezer)|HostMount|Network|Total(Limits|Memory)|Shortcuts?"
    r"|InitClient|INIT_PORT\w*|Key|Job\w*|LogPiece|Finished|ExitStatus|ErrorKind|SignalScope"
    r"|NetworkProblem|LinkRange|Router|NameAnswer|Traffic|ListenerPlace|join_helper_cgroup"
    r"|list_search_domains|BoundDir|AS_SERVICE|TMPFS_PREFIX|WITHOUT_LOGIN|PIPED_SSH_PREFIX"
    r"|AlignedHasher|Blocker|CpuWait|InputPipe"
)
RUNTIME_PATH = re.compile(r"\btidepool_runtime\b(?:::(\{[^}]*\}|\w+))?")

# Patterns that the host has only in a back end, each with the places that may have it all the same.
RULES = {
    VM: (),
    # Options and errors keep their released names.
    r"\btidepool_inspector\b": ("config.rs",),
    CONTAINER: ("config.rs", "error.rs"),
    # These choose a back end. All others ask the chosen one.
    r"\bis_container\(": ("operations/", "builds/"),
    # These look at helpers of the host, its own pod, and the callers of its own file system. One
    # file keeps that directory from mounts.
    r'/proc(/\{|/?")': (
        "membership/lease_guard/",
        "disks/detached_mount.rs",
        "images/hook.rs",
        "state/lent_paths.rs",
        "state/pod.rs",
    ),
    r'\.merged\(\)|(join|push)\("(upper|merged)\b': ("disks/sandbox_dir.rs", "images/trial.rs"),
    # Computed disks are made with that directory, and replaced ones are read through it.
    r"dir\.upper\(\)": ("disks/",),
}


# Only the table of abilities, and the tests that expect its words, refuse by the kind of a sandbox.
ABILITIES = ("backend/abilities.rs", "daemon/tests/")
KIND = r"(?:groups?|microVMs?|kind of sandbox)"
# A text that blames a kind, or an error that follows at once from a question about the kind.
REFUSAL_BY_KIND = (
    rf'"[^"\n]*\b(?:{KIND} (?:cannot|can have neither)|is (?:a|no) {KIND}|cannot run in a {KIND})\b'
    r"|\bif [^{;]*(?:\.group\b|\bis_container\(|\bIsolation::|\bis_of_vms\()"
    r"[^{;]*\{\s*(?:let text =[^;]*;\s*)?return (?:Err\(HostError::invalid|invalid\()"
)


def search(pattern: str, code: str) -> list[tuple[int, str]]:
    return [(match.start(), match[0]) for match in re.finditer(pattern, code)]


def strip_comments(source: str) -> str:
    return re.sub(r"(?m)^ *//.*", "", source)


def number_lines(code: str, found: list[tuple[int, str]]) -> Leaks:
    for offset, name in sorted(found):
        yield code.count("\n", 0, offset) + 1, name


def find_host_leaks(file: str, source: str) -> Leaks:
    """Yields the line and the text of each forbidden name in a file of the host.

    >>> def names(source, file="turn/mod.rs"):
    ...     return [name for _, name in find_host_leaks(file, source)]
    >>> names("use tidepool_runtime::{\\n Job, ErrorKind as Kind,\\n Resources as Key,\\n};")
    ['Resources']
    >>> names("use tidepool_runtime::*; use tidepool_runtime as r; tidepool_runtime::read_age(1)")
    ['tidepool_runtime', 'tidepool_runtime', 'read_age']
    >>> names("use crate::container; use tidepool_inspector::Target; compat.criu; find_runc()")
    ['::container', 'tidepool_inspector', 'criu', 'runc']
    >>> names('format!("/proc/{pid}/stat"); dir.merged(); root.join("upper"); is_container()')
    ['/proc/{', '.merged()', 'join("upper', 'is_container(']
    >>> names('// CRIU\\n manifest.upper; truncate("/proc/self/exe")')
    []
    >>> both = "use tidepool_runtime::{Containers, Resources, vm::Vms};"
    >>> names(both, "container/host.rs"), names(both, "vm/host.rs")
    (['vm::', 'Vms'], ['Containers'])
    """
    code = strip_comments(source)
    found: list[tuple[int, str]] = []
    if file.startswith("container/"):
        found = search(VM, code)
    elif file.startswith("vm/"):
        found = search(CONTAINER, code)
    elif file not in EXEMPT:
        owned = ("Resources", "ProcessorShares") if file == "backend/backends.rs" else ()
        for path in RUNTIME_PATH.finditer(code):
            names = re.findall(r"([\w*]+)(?: as \w+)?", path[1] or path[0])
            found += [(path.start(), n) for n in names if not (SHARED.fullmatch(n) or n in owned)]
        for pattern, allowed in RULES.items():
            if not file.startswith(allowed):
                found += search(pattern, code)
    return number_lines(code, found)


def find_runtime_leaks(file: str, source: str) -> Leaks:
    """Does the same for a file of the runtime.

    >>> def names(file):
    ...     source = "use crate::{container::runc, vm::Note}; record.criu_timeout"
    ...     return [name for _, name in find_runtime_leaks(file, source)]
    >>> names("container/dumps.rs"), names("vm/jail.rs"), names("lib.rs")
    (['vm::'], ['container::', 'runc'], [])
    >>> names("resources/destroy.rs")
    ['container::', 'runc', 'vm::']
    """
    code = strip_comments(source).replace(RECORD_FIELD, "")
    patterns = [pattern for folder, pattern in RUNTIME_RULES.items() if file.startswith(folder)]
    return number_lines(code, [leak for pattern in patterns for leak in search(pattern, code)])


def find_refusals_by_kind(file: str, source: str) -> Leaks:
    """Yields each refusal by the kind of a sandbox that the table of abilities has not made.

    >>> def count(source, file="operations/fork.rs"):
    ...     return len(list(find_refusals_by_kind(file, source)))
    >>> count('invalid("a microVM cannot have this"); invalid("{name} is a group, and so")')
    2
    >>> count('if s.group.is_some() {\\n let text = "no";\\n return Err(HostError::invalid(text))')
    1
    >>> count('if spec.group.is_some() { add_need() } warn!("cannot listen inside a microVM")')
    0
    >>> count('"a group cannot"', "backend/abilities.rs")
    0
    """
    code = strip_comments(source)
    return number_lines(code, [] if file.startswith(ABILITIES) else search(REFUSAL_BY_KIND, code))


def check_abilities(root: Path) -> list[str]:
    return [
        f"{path}:{line}: this refuses by the kind of a sandbox; use the host's {ABILITIES[0]}"
        for path in sorted(root.rglob("*.rs"))
        for line, _ in find_refusals_by_kind(str(path.relative_to(root)), path.read_text())
    ]


def check_sources(
    roots: list[Path], shared: str, find_leaks: Callable[[str, str], Leaks]
) -> list[str]:
    if not (roots[0] / shared).is_dir():
        return [f"{roots[0]} has no {shared}: name the sources of the host and of the runtime"]
    return [
        f"{path}:{line}: `{name}` belongs to a back end that this file must not know; use {shared}"
        for root in roots
        for path in sorted(root.rglob("*.rs"))
        for line, name in find_leaks(str(path.relative_to(root)), path.read_text())
    ]


if __name__ == "__main__":
    base, runtime, host = map(Path, sys.argv[1:])
    leaks = check_sources([base, host], "backend/", find_host_leaks)
    leaks += check_sources([runtime], "resources/", find_runtime_leaks)
    leaks += [leak for root in (base, runtime, host) for leak in check_abilities(root)]
    sys.exit("\n".join(leaks) or None)
