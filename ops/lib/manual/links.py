"""Finds links that lead nowhere: in pages, and to pages from any other file."""

import os
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

from markdown import Page

LINK = re.compile(r"\]\(([^)\s]+)\)|^\[[^]]+\]: +(\S+)", re.MULTILINE)
# A page's name from the repository's root, as comments, help texts and scripts write it.
MENTION = re.compile(
    r"(?<![\w/.-])(?:/usr/share/doc/tidepool/)?"
    r"((?:docs/[\w/.-]+|README|ARCHITECTURE|CHANGELOG|CONTRIBUTING)\.md(?:#[\w-]+)?)"
)
SOURCE_PATH = re.compile(r"`((?:cluster-tests|inspector|ops|proto|scheduler|store)/[\w/.-]+)`")


def find_broken_links(root: Path, files: list[str]) -> Iterator[str]:
    for file in files:
        text = (root / file).read_bytes().decode(errors="replace")
        if file.endswith(".md"):
            text = Page(text).prose
            links = LINK.finditer(re.sub(r"`[^`\n]*`", lambda code: "x" * len(code[0]), text))
            found = [(link, os.path.dirname(file)) for link in links]
            found += [(path, "") for path in SOURCE_PATH.finditer(text)]
            found += [(page, "") for page in MENTION.finditer(text) if is_quoted(page)]
        else:
            found = [(page, "") for page in MENTION.finditer(text)]
        for match, base in found:
            target = match[match.lastindex or 0]
            path = target if not target.startswith("#") else os.path.basename(file) + target
            if fault := check_target(root, base, path):
                line = text.count("\n", 0, match.start()) + 1
                yield f"{file}:{line}: {target}: {fault}"


def is_quoted(match: re.Match[str]) -> bool:
    return match.string[: match.start()].endswith("`")


def check_target(root: Path, base: str, target: str) -> str | None:
    if re.match(r"[a-z]+:", target):
        return None
    name, _, anchor = target.partition("#")
    path = (root / base / name).resolve()
    if not path.is_relative_to(root) or not path.exists():
        return "no such file"
    if anchor and (path.suffix != ".md" or anchor not in Page(path.read_text()).list_anchors()):
        return "no such heading"
    return None


def find_unlisted_designs(root: Path) -> Iterator[str]:
    """Each design page has a number of its own, and a link in the index."""
    index = (root / "docs/design/README.md").read_text()
    numbers: dict[str, str] = {}
    for name in sorted(page.name for page in (root / "docs/design").glob("[0-9]*.md")):
        if f"({name})" not in index:
            yield f"docs/design/README.md: the index lacks {name}"
        if (other := numbers.setdefault(name.partition("-")[0], name)) != name:
            yield f"docs/design: {name} has the number of {other}"


def find_upward_imports(root: Path) -> Iterator[str]:
    """Compares the crates' dependencies with the order in which the architecture lists them."""
    table = (root / "ARCHITECTURE.md").read_text().split("## Crates")[1].split("\n## ")[0]
    cells = re.findall(r"^\| (`.*?`) \|", table, re.MULTILINE)
    order = re.findall(r"`(.*?)`", " ".join(cells))
    workspace = tomllib.loads((root / "Cargo.toml").read_text())["workspace"]
    crates = workspace["dependencies"].items()
    folders = {name: it["path"] for name, it in crates if isinstance(it, dict) and "path" in it}
    for member in workspace["members"]:
        # The benches and fuzzers share the row of the tests.
        if member.startswith("cluster-tests"):
            continue
        if member not in order:
            yield f"ARCHITECTURE.md: the list of crates lacks {member}"
            continue
        manifest = tomllib.loads((root / member / "Cargo.toml").read_text())
        for name in manifest.get("dependencies", {}):
            if folders.get(name) in order[: order.index(member)]:
                yield f"ARCHITECTURE.md: {member} imports {folders[name]}, which is listed above it"
