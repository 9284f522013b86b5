"""Reads cluster-tests/subjects.toml, whose header explains the fields."""

import tomllib
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Need:
    name: str
    check: str = ""
    lack: str = ""
    install: str = ""
    compiles: bool = False
    only: str = ""
    is_rare: bool = False


@dataclass(frozen=True)
class Subject:
    name: str
    about: str
    paths: list[str]
    part: str = ""
    tests: str = ""
    short: list[str] = field(default_factory=list)
    steps: dict[str, str] = field(default_factory=dict)
    short_steps: dict[str, str] = field(default_factory=dict)
    long_steps: dict[str, str] = field(default_factory=dict)
    needs: list[str] = field(default_factory=list)
    short_needs: list[str] = field(default_factory=list)
    long_needs: list[str] = field(default_factory=list)
    long_passed: str = ""
    long_waived: str = ""

    @property
    def has_ordinary_form(self) -> bool:
        return bool(self.tests or self.steps or self.short_steps)


@dataclass(frozen=True)
class Table:
    slow: str
    test_needs: list[str]
    needs: dict[str, Need]
    subjects: list[Subject]


def parse_table(text: str) -> Table:
    table = tomllib.loads(text)
    for fields in table["subjects"].values():
        if "tests" in fields:
            fields["paths"] += table["test_paths"]
    return Table(
        slow=table["slow"],
        test_needs=table["test_needs"],
        needs={name: Need(name, **fields) for name, fields in table["needs"].items()},
        subjects=[Subject(name, **fields) for name, fields in table["subjects"].items()],
    )


def read_table() -> Table:
    return parse_table((ROOT / "cluster-tests/subjects.toml").read_text())
