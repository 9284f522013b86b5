"""The commands of a chapter and the output that it shows. CONTRIBUTING.md has the rules."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from markdown import NOTE, ROOT, Block, Page

SHELLS = {"", "sh", "bash", "shell", "console"}
NOTE_KINDS = {"not run", "on", "setup", "varies", "wait"}
PAGE_NOT_RUN = re.compile(r"^<!-- page not run: (.*) -->$", re.MULTILINE)
NAMES_TEST = re.compile(r"`(cluster-tests|docs|ops|scheduler|store)/[\w/.-]+`|\b[Nn]o test\b")

# Times, tokens, ids, and numbers with their units. The number in a name like host-2 is stable.
UNSTABLE = re.compile(
    r"\d{4}-\d\d-\d\dT[\d:.]+Z"
    r"|\btp[a-z]\d\.\S+"
    r"|\b[0-9a-f]{8,}\b"
    r"|(?<![a-z]-)\b\d[\d.,]*(?<![.,])(?: ?(?:[KMGT]i)?B\b| ?(?:us|ms|s|min|h|d)\b)?"
)

LONG_WORD = re.compile(r"(\S{24})\S{76,}")


@dataclass
class Example:
    commands: Block
    output: Block | None


def list_chapters() -> list[str]:
    return ["README.md", *sorted(f"docs/{page.name}" for page in (ROOT / "docs").glob("*.md"))]


def list_examples(text: str) -> list[Example]:
    """Returns the blocks that a session runs, each with the `text` block right below it."""
    if PAGE_NOT_RUN.search(text):
        return []
    blocks = Page(text).blocks
    outputs = {block.start: block for block in blocks if block.language == "text"}
    run = [block for block in blocks if block.language == "sh" and not block.find_note("not run")]
    return [Example(block, outputs.get(block.end)) for block in run]


def find_unchecked_commands(name: str, text: str) -> Iterator[str]:
    blocks = [block for block in Page(text).blocks if block.language in SHELLS]
    page_reason = PAGE_NOT_RUN.search(text)
    for block in blocks:
        reason = page_reason[1] if page_reason else block.find_note("not run")
        place = f"{name}:{block.start + 1}"
        if not reason and block.language != "sh":
            yield f"{place}: mark commands as `sh`, so that they run, or say why they cannot run"
        if reason and not NAMES_TEST.search(reason):
            yield f"{place}: the reason must name the `path` of a test, or say that no test exists"
    used = {block.start - 1 - up for block in blocks for up in range(len(block.notes))}
    for number, line in enumerate(text.splitlines()):
        note = NOTE.fullmatch(line)
        if note and note[1] != "page not run" and (note[1] not in NOTE_KINDS or number not in used):
            yield f"{name}:{number + 1}: the note is unknown, or is not right above commands"


def mask_unstable_parts(line: str) -> str:
    words = " ".join(UNSTABLE.sub("#", line).split())
    # The count decides between singular and plural.
    return re.sub(r"(# [a-z]+?)(?:e|s)*\b", r"\1", words)


def find_missing_line(shown: str, real: str, varies: str | None = None) -> str | None:
    """Returns the first shown line that the real output lacks, or has in another order."""
    remaining = map(mask_unstable_parts, real.splitlines())
    lines = [line for line in shown.splitlines() if line.strip() not in ("", "...")]
    lines = [line for line in lines if not (varies and re.search(varies, line))]
    return next((line for line in lines if mask_unstable_parts(line) not in remaining), None)


def put_outputs(text: str, outputs: list[tuple[Example, str]]) -> str:
    """Returns the page with these outputs, which are in the page's order."""
    lines = text.splitlines()
    for example, output in reversed(outputs):
        shown = map(str.rstrip, LONG_WORD.sub(r"\1...", output).splitlines())
        block = ["```text", *shown, "```"] if output.strip() else []
        lines[example.commands.end : (example.output or example.commands).end] = block
    return "\n".join(lines) + "\n"
