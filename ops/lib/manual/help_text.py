"""Reads the `--help` of a binary and of all its subcommands."""

import re
import subprocess
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from markdown import ManualError

LIST_TITLE = re.compile(r"(Commands|Arguments|(\w+ )*[Oo]ptions|Options for [\w ]+):")
# Descriptions are indented by at least ten columns, or follow on the same line.
ENTRY = re.compile(r" {2,6}(\S.*?)(?: {2,}(.*))?")


@dataclass
class Entry:
    """A subcommand, an argument or an option."""

    name: str
    lines: list[str]

    @property
    def flags(self) -> list[str]:
        return re.findall(r"(?:^|, )(--?[\w-]+)", self.name)

    @property
    def takes_value(self) -> bool:
        """An optional value does not count, since it follows only after `=`."""
        return "<" in self.name and "[=" not in self.name


@dataclass
class Help:
    words: list[str]
    about: str
    usage: str
    lists: dict[str, list[Entry]]
    rest: str
    """Examples, exit codes and whatever else follows the lists."""
    subcommands: dict[str, "Help"] = field(default_factory=dict)

    def list_options(self) -> list[Entry]:
        return [entry for entries in self.lists.values() for entry in entries if entry.flags]

    def walk(self) -> Iterator["Help"]:
        yield self
        for subcommand in self.subcommands.values():
            yield from subcommand.walk()


def parse_help(words: list[str], text: str) -> Help:
    about, has_usage, text = text.partition("Usage: ")
    if not has_usage:
        raise ManualError(f"`{' '.join(words)} --help` has no line of usage")
    usage, _, text = text.partition("\n\n")
    lists: dict[str, list[Entry]] = {}
    entries: list[Entry] | None = None
    rest: list[str] = []
    for line in map(str.rstrip, text.splitlines()):
        if LIST_TITLE.fullmatch(line) and not rest:
            entries = lists.setdefault(line.rstrip(":"), [])
        elif entries is None or line[:1].strip():
            entries = None
            rest.append(line)
        elif entry := ENTRY.fullmatch(line):
            entries.append(Entry(entry[1], [entry[2] or ""]))
        elif entries:
            entries[-1].lines.append(line.strip())
    usage = textwrap.dedent(" " * len("Usage: ") + usage)
    return Help(words, about.strip(), usage, lists, "\n".join(rest).strip())


def read_help(binaries: Path, *words: str) -> Help:
    # Without variables, since a help text shows their values and wraps at COLUMNS.
    argv = [str(binaries / words[0]), *words[1:], "--help"]
    done = subprocess.run(argv, env={}, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        raise ManualError(f"`{' '.join(argv)}` failed: {done.stderr}")
    found = parse_help(list(words), done.stdout)
    for entry in found.lists.get("Commands", []):
        if entry.name != "help":
            found.subcommands[entry.name] = read_help(binaries, *words, entry.name)
    return found
