"""Finds commands and options in the manual's examples that the binaries do not have."""

import re
import shlex
from collections.abc import Iterator

from help_text import Help
from markdown import Page

SHELLS = {"", "sh"}


def split_commands(script: str) -> Iterator[str]:
    """Yields the lines of a script. A quotation or a here-document keeps its lines together."""
    command = ""
    for line in script.splitlines(keepends=True):
        command += line
        document = re.match(r".*<<'(\w+)'\n", command)
        if document and line.strip() != document[1]:
            continue
        try:
            shlex.split(command, comments=True)
        except ValueError:
            continue
        if not command.endswith("\\\n"):
            yield command.strip()
            command = ""
    if command:
        yield command.strip()


def list_calls(command: str) -> Iterator[list[str]]:
    """Splits a command line at the shell's operators, and drops leading variables."""
    lexer = shlex.shlex(command.replace("\\\n", " "), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words: list[str] = []
    for word in [*lexer, ";"]:
        if word and not word.strip("();<>|&"):
            yield words
            words = []
        elif words or not re.match(r"\w+=", word):
            words.append(word)


def check_call(command: Help, words: list[str]) -> str | None:
    remaining = iter(words)
    for word in remaining:
        name = " ".join(command.words)
        if word == "--":
            break
        if word.startswith("--"):
            options = [o for o in command.list_options() if word.split("=")[0] in o.flags]
            if not options:
                return f"`{name}` has no option {word}"
            if options[0].takes_value and "=" not in word:
                next(remaining, None)
        elif command.subcommands and word.islower() and not word.startswith("-"):
            if word not in command.subcommands:
                return f"`{name}` has no command {word}"
            command = command.subcommands[word]
    return None


def find_wrong_usage(page: Page, binaries: dict[str, Help]) -> Iterator[str]:
    scripts = [block.text for block in page.blocks if block.language in SHELLS]
    scripts += re.findall(r"`(tidepool[^`\n]* [^`\n]*)`", page.prose)
    for command in (command for script in scripts for command in split_commands(script)):
        if "tidepool" not in command:
            continue
        try:
            calls = [words for words in list_calls(command) if words and words[0] in binaries]
        except ValueError as error:
            yield f"{command}: {error}"
            continue
        yield from filter(None, (check_call(binaries[call[0]], call[1:]) for call in calls))
