"""Finds Rust files of one crate that import each other in a circle. `ops/lint circles` runs it.

A file imports another if a path in its code begins with `crate`, `super`, `self` or a child
module, and leads into that file. The root file of a module may exchange names with the files below
it, so those imports do not count.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

Module = tuple[str, ...]

COMMENT_OR_TESTS = re.compile(r"(?ms)^ *//[^\n]*|^#\[cfg\(test\)\]\nmod \w+ \{.*?^\}")
PATH = re.compile(r"(?<![\w:])(?:\w+::)+(?:\w+|\{[^;]*\})")


def expand(tree: str) -> Iterator[Module]:
    """Yields the paths in the tree of a `use`.

    >>> ["::".join(path) for path in expand("crate::{a::{self, B as C}, d}")]
    ['crate::a::self', 'crate::a::B', 'crate::d']
    """
    prefixes: list[Module] = [()]
    path: Module = ()
    for token in [*re.findall(r"\w+|[{},]", re.sub(r" as \w+", "", tree)), ","]:
        if token == "{":
            prefixes.append(prefixes[-1] + path)
        elif token in ",}":
            if path:
                yield prefixes[-1] + path
            if token == "}":
                prefixes.pop()
        path = () if token in "{}," else (*path, token)


def list_imports(module: Module, sources: dict[Module, str]) -> set[Module]:
    """Lists the modules that `module` imports, without those above and below it."""
    found = set()
    for tree in PATH.findall(COMMENT_OR_TESTS.sub("", sources[module])):
        for path in expand(tree):
            target = () if path[0] == "crate" else module
            for name in path:
                if name == "super":
                    target = target[:-1]
                elif (*target, name) in sources:
                    target = (*target, name)
                elif name not in ("crate", "self"):
                    break
            if target[: len(module)] != module and module[: len(target)] != target:
                found.add(target)
    return found


def find_circle(sources: dict[Module, str]) -> list[str]:
    """Returns the modules of one circle, or an empty list.

    >>> crate = {(): "use a::A;", ("a",): "use crate::{Root, b::c::C};", ("b",): ""}
    >>> find_circle(crate | {("b", "c"): "// crate::a::A"})
    []
    >>> find_circle(crate | {("b", "c"): "fn f() { super::super::a::g() }"})
    ['a', 'b::c', 'a']
    """
    imports = {module: list_imports(module, sources) for module in sources}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return ["::".join(module) for module in reversed(error.args[1])]
    return []


def read_crates() -> dict[str, dict[Module, str]]:
    """Reads the modules of each `src` directory of the checkout."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*/src/*.rs"]
    crates: dict[str, dict[Module, str]] = {}
    for file in subprocess.check_output(command, text=True).splitlines():
        crate, _, inside = file.partition("/src/")
        module = tuple(inside.removesuffix(".rs").removesuffix("/mod").split("/"))
        if Path(file).exists():
            is_root = module in (("lib",), ("main",))
            crates.setdefault(crate, {})[() if is_root else module] = Path(file).read_text()
    return crates


if __name__ == "__main__":
    circles = [
        f"{crate}: these modules import each other in a circle: {' -> '.join(circle)}"
        for crate, sources in read_crates().items()
        if (circle := find_circle(sources))
    ]
    sys.exit("\n".join(circles) or None)
