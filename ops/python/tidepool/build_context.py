"""Packs the directory of a build, without the paths of its `.dockerignore`. `builds.py` calls it.

The rules are BuildKit's, as in `scheduler/dockerfile/src/patterns.rs`.
"""

import logging
import os
import posixpath
import re
import tarfile
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from .errors import InvalidError
from .text_files import read_build_file

log = logging.getLogger("tidepool")

TOKEN = re.compile(r"\*\*/?|\[(?:\\.|[^]\\])+\]|\\?.")


class Verdict(NamedTuple):
    is_ignored: bool = False
    inherited: tuple[int, ...] = ()
    """The rules that also hold for everything below the path."""


def quote_member(match: re.Match[str]) -> str:
    return match[0] if match[0] in ("-", "^") else re.escape(match[0][-1])


def translate_token(match: re.Match[str]) -> str:
    token, pattern = match[0], match.string
    if token.startswith("**"):
        is_suffix = re.fullmatch(r"\*\*(?!/)[^*?[\\]*", pattern)
        return ".*" if is_suffix or match.end() == len(pattern) else "(?:.*/)?"
    if token == "[":
        raise re.error("a closing ] is missing")
    if token.startswith("["):
        return "[" + re.sub(r"\\?.", quote_member, token[1:-1]) + "]"
    return {"*": "[^/]*", "?": "[^/]"}.get(token) or re.escape(token[-1])


class IgnoreRules:
    def __init__(self, text: str) -> None:
        self._rules: list[tuple[re.Pattern[str], bool]] = []
        for line in text.split("\n"):
            if line.startswith("#"):
                continue
            pattern = posixpath.normpath(line.strip().removeprefix("!").strip()).lstrip("/")
            try:
                expression = re.compile(TOKEN.sub(translate_token, pattern), re.DOTALL)
            except re.error as error:
                raise InvalidError(f".dockerignore: {pattern} is no valid pattern") from error
            self._rules.append((expression, line.strip().startswith("!")))
        self.has_exceptions = any(is_exception for _, is_exception in self._rules)

    def judge_path(self, path: PurePosixPath, of_parent: Verdict) -> Verdict:
        verdict = Verdict()
        for index, (expression, is_exception) in enumerate(self._rules):
            could_change = is_exception == verdict.is_ignored
            if index in of_parent.inherited or (could_change and expression.fullmatch(str(path))):
                verdict = Verdict(not is_exception, (*verdict.inherited, index))
        return verdict

    def is_excluded_last(self, path: PurePosixPath) -> bool:
        """Whether the last rule that matches the path or one of its parents is no exception."""
        paths = [str(each) for each in (path, *path.parents[:-1])]
        for expression, is_exception in reversed(self._rules):
            if any(map(expression.fullmatch, paths)):
                return not is_exception
        return False


def locate_dockerfile(context: Path) -> Path:
    usual, lower = context / "Dockerfile", context / "dockerfile"
    return lower if not usual.exists() and lower.exists() else usual


def list_wanted(context: Path, rules: IgnoreRules) -> list[PurePosixPath]:
    """Lists each path after its parents, even if those are ignored."""
    wanted: set[PurePosixPath] = set()
    directories = [(PurePosixPath(), Verdict())]
    while directories:
        directory, of_directory = directories.pop()
        if of_directory.is_ignored and not os.access(context / directory, os.R_OK):
            continue
        for entry in list(os.scandir(context / directory)):
            name = directory / entry.name
            verdict = rules.judge_path(name, of_directory)
            if not verdict.is_ignored:
                wanted.update([name, *name.parents[:-1]])
            may_have_wanted = not verdict.is_ignored or rules.has_exceptions
            if may_have_wanted and entry.is_dir(follow_symlinks=False):
                directories.append((name, verdict))
    return sorted(wanted)


def pack_context(context: Path, dockerfile: Path, archive: IO[bytes]) -> None:
    candidates = [Path(f"{dockerfile}.dockerignore"), context / ".dockerignore"]
    texts = (read_build_file(path) for path in candidates if path.exists())
    rules = IgnoreRules(next(texts, ""))
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name in list_wanted(context, rules):
            path = context / name
            is_withheld = rules.has_exceptions and rules.is_excluded_last(name)
            if is_withheld and path.is_file() and not path.is_symlink():
                pack_empty_file(tar, path, str(name))
            else:
                tar.add(path, str(name), recursive=False, filter=give_to_root)


def pack_empty_file(tar: tarfile.TarFile, path: Path, name: str) -> None:
    cause = ".dockerignore makes an exception for it, and then excludes its directory"
    log.warning("%r is copied without its contents: %s", name, cause)
    member, found = tarfile.TarInfo(name), path.stat()
    member.mode, member.mtime = found.st_mode, found.st_mtime
    tar.addfile(member)


def give_to_root(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid = member.gid = 0
    return None if member.isdev() else member
