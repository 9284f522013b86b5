"""Image builds: sends the context, and follows the daemon's builder. `client.py` calls it."""

import asyncio
import tempfile
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path

from .api import Api, Retry, describe_cut_answer, make_key, read_lines, read_result
from .build_context import locate_dockerfile, pack_context
from .changes import Change
from .errors import BuildError, parse_error
from .files import read_chunks
from .records import ImageInfo, Json, parse_record
from .text_files import read_build_file

MAX_QUOTED = 2000


async def build_image(
    api: Api,
    request: Json,
    context: Path,
    dockerfile: Path,
    on_log: Callable[[str], object] | None,
    own_key: str | None = None,
) -> ImageInfo:
    """Builds an image. If its host dies, another one goes on from the cached steps."""
    request = request | {"dockerfile": request.get("dockerfile") or read_build_file(dockerfile)}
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
                return await follow_build(
                    api, request | {"context": key}, retry, on_log, Change(own_key, request)
                )


async def build_for_service(
    api: Api, build: Json, on_log: Callable[[str], object] | None
) -> ImageInfo:
    """Carries out a `ComposeBuild` of the API."""
    secrets = build["request"].get("secrets", {})
    for id, path in build["secret_files"].items():
        secrets = secrets | {id: b64encode(Path(path).read_bytes()).decode()}
    context = Path(build["context"])
    dockerfile = Path(build["dockerfile"] or locate_dockerfile(context))
    request = build["request"] | {"secrets": secrets}
    return await build_image(api, request, context, dockerfile, on_log)


async def follow_build(
    api: Api, request: Json, retry: Retry, on_log: Callable[[str], object] | None, change: Change
) -> ImageInfo:
    output = ""
    async with api.open("POST", "builds", json=request, change=change) as response:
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
