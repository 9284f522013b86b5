"""Reads users' text files: Dockerfiles, ignore files, Compose files and env files."""

from pathlib import Path

from .errors import InvalidError


def read_text(path: Path, max_bytes: int | None = None) -> str:
    """Reads UTF-8, with or without a byte order mark, and refuses every other file by name."""
    with path.open("rb") as file:
        data = file.read(-1 if max_bytes is None else max_bytes + 1)
    if max_bytes is not None and len(data) > max_bytes:
        raise InvalidError(f"{path} has more than {max_bytes} bytes")
    refusal = InvalidError(f"{path} is not text in UTF-8; save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise refusal from error
    # UTF-16 and UTF-32 without a mark decode without damage but with NULs.
    if "\0" in text:
        raise refusal
    return text


def read_build_file(path: Path) -> str:
    """Also refuses lines that end in CR alone, which Docker's formats would take for one line."""
    text = read_text(path)
    if "\r" in text.rstrip() and "\n" not in text.rstrip():
        raise InvalidError(f"the lines of {path} end in CR alone; save it with LF or CRLF")
    return text
