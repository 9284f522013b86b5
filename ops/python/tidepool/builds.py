"""Image builds: packs the context, and follows the daemon's builder. `client.py` calls it."""

import asyncio
import os
import re
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path, PurePosixPath
from typing import IO

from .api import Api, Retry, describe_cut_answer, make_key, read_lines, read_result
from .errors import BuildError, parse_error
from .files import read_chunks
from .records import ImageInfo, Json, parse_record

MAX_QUOTED = 2000
WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


def translate_token(match: re.Match[str]) -> str:
    token = match[0]
    if token in WILDCARDS:
        return WILDCARDS[token]
    if token.startswith("[") and len(token) > 1:
        return token.replace("[!", "[^", 1)
    return re.escape(token[-1])


class IgnoreRules:
    """The lines of a `.dockerignore`. The last one that matches a path or a parent decides."""

    def __init__(self, text: str) -> None:
        self._rules: list[tuple[re.Pattern[str], bool]] = []
        for line in text.splitlines():
            pattern = line.strip().removeprefix("!").strip()
            pattern = "/".join(name for name in pattern.split("/") if name not in ("", "."))
            if pattern and not line.startswith("#"):
                expression = re.sub(r"\*\*/?|\[[^]]+\]|\\?.", translate_token, pattern)
                is_exception = line.strip().startswith("!")
                self._rules.append((re.compile(f"{expression}(?:/.*)?", re.DOTALL), is_exception))
        self.has_exceptions = any(is_exception for _, is_exception in self._rules)

    def is_ignored(self, path: PurePosixPath) -> bool:
        for expression, is_exception in reversed(self._rules):
            if expression.fullmatch(str(path)):
                return not is_exception
        return False


def pack_context(context: Path, dockerfile: Path, archive: IO[bytes]) -> None:
    candidates = [Path(f"{dockerfile}.dockerignore"), context / ".dockerignore"]
    texts = (path.read_text("utf-8-sig") for path in candidates if path.exists())
    rules = IgnoreRules(next(texts, ""))
    directories = [PurePosixPath()]
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        while directories:
            directory = directories.pop()
            for entry in list(os.scandir(context / directory)):
                name = directory / entry.name
                is_wanted = not rules.is_ignored(name)
                if is_wanted:
                    tar.add(entry.path, str(name), recursive=False, filter=give_to_root)
                if entry.is_dir(follow_symlinks=False) and (is_wanted or rules.has_exceptions):
                    directories.append(name)


def give_to_root(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid = member.gid = 0
    return None if member.isdev() else member


async def build_image(
    api: Api, request: Json, context: Path, dockerfile: Path, on_log: Callable[[str], object] | None
) -> ImageInfo:
    """Builds an image. If its host dies, another one goes on from the cached steps."""
    request = request | {"dockerfile": dockerfile.read_text("utf-8")}
    with tempfile.TemporaryFile() as archive:
        await asyncio.to_thread(pack_context, context, dockerfile, archive)
        retry = Retry(api, "")
        while True:
            async with retry:
                # Each try needs its own context, since a build removes it.
                key = make_key()
                content = read_chunks(archive)
                upload = api.open("PUT", "builds/context", params={"key": key}, content=content)
                async with upload as response:
                    await read_result(response)
                return await follow_build(api, request | {"context": key}, retry, on_log)


async def follow_build(
    api: Api, request: Json, retry: Retry, on_log: Callable[[str], object] | None
) -> ImageInfo:
    output = ""
    async with api.open("POST", "builds", json=request) as response:
        async for event in read_lines(response):
            match event:
                case {"type": "done", "result": result}:
                    return parse_record(ImageInfo, result)
                case {"type": "error", "error": error, "exit_code": _}:
                    raise BuildError(f"{error['message']}\n{output}".strip())
                case {"type": "error", "error": error}:
                    raise parse_error(error)
                case {"type": "step", "number": number, "text": step}:
                    output, text = "", f"line {number}: {step}\n"
                case {"type": "cached"}:
                    text = "from the cache\n"
                case {"type": "warning", "text": warning}:
                    text = f"warning: {warning}\n"
                case {"type": "output", "text": text}:
                    output = (output + text)[-MAX_QUOTED:]
                    retry.note_progress()
                case _:
                    continue
            if on_log:
                on_log(text)
    raise describe_cut_answer("the build ended before its result")
