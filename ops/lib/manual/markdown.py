"""The parts of a Markdown page that the checks of the manual read."""

import re
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
NOTE = re.compile(r"<!-- ([a-z ]+): (.*) -->")


class ManualError(Exception):
    """A check or the generator cannot go on."""


@dataclass
class Block:
    heading: str
    language: str
    start: int
    """The index of the line with the opening fence."""
    notes: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the text of each comment `<!-- KIND: TEXT -->` right above the block."""
    text: str = ""

    @property
    def end(self) -> int:
        """The index of the line after the closing fence."""
        return self.start + self.text.count("\n") + 2

    def find_note(self, kind: str) -> str | None:
        return dict(self.notes).get(kind)


class Page:
    def __init__(self, text: str) -> None:
        self.headings: list[str] = []
        self.blocks: list[Block] = []
        self.prose = ""
        """The text outside of code blocks, with the page's line numbers."""
        block = None
        notes: list[tuple[str, str]] = []
        for number, line in enumerate(text.splitlines()):
            is_fence = line.lstrip().startswith("```")
            if is_fence and block is None:
                title = self.headings[-1] if self.headings else ""
                block = Block(title, line.strip("` "), number, notes)
                self.blocks.append(block)
            elif is_fence:
                block = None
            elif block:
                block.text += f"{line}\n"
            else:
                self.prose += line
                if heading := re.match(r"#+ (.*)", line):
                    self.headings.append(heading[1])
            note = NOTE.fullmatch(line)
            notes = [*notes, (note[1], note[2])] if note else []
            self.prose += "\n"

    def list_anchors(self) -> set[str]:
        counts = Counter(map(make_anchor, self.headings))
        return {f"{name}-{n}" if n else name for name in counts for n in range(counts[name])}


def make_anchor(heading: str) -> str:
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading)
    return re.sub(r"[^\w\- ]", "", text.strip().lower()).replace(" ", "-")


def format_table(columns: list[str], rows: list[list[str]]) -> str:
    lines = [" | ".join(cell.replace("|", "\\|") for cell in row) for row in [columns, *rows]]
    lines = [f"| {line} |" for line in lines]
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]])
