"""Directories as tar archives, for `upload_dir` and `download_dir` in `files.py`.

An archive from a sandbox is hostile. Python before 3.11.4 has no filters for `extractall`, so
this module creates each entry itself.
"""

import shutil
import tarfile
from pathlib import Path, PurePosixPath
from typing import IO

from .errors import check_size


def pack_directory(directory: Path, archive: IO[bytes]) -> None:
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for entry in sorted(directory.iterdir()):
            tar.add(entry, entry.name)


def unpack_directory(archive: IO[bytes], root: Path, max_bytes: int | None = None) -> list[str]:
    """Unpacks files, directories and links that stay in `root`. Returns the names of the rest."""
    root.mkdir(parents=True, exist_ok=True)
    archive.seek(0)
    skipped, size = [], 0
    with tarfile.open(fileobj=archive, mode="r:") as tar:
        for member in tar:
            if member.size < 0 or tar.offset <= member.offset:
                raise tarfile.ReadError(f"{member.name!r} has a negative size")
            size += member.size  # A sparse file is larger than its archive.
            check_size(member.name, size, max_bytes)
            if is_safe(member, root):
                create_entry(tar, member, root / member.name)
            else:
                skipped.append(member.name)
    return skipped


def is_safe(member: tarfile.TarInfo, root: Path) -> bool:
    name = PurePosixPath(member.name)
    if name.is_absolute() or ".." in name.parts:
        return False
    if not name.parts:
        return member.isdir()
    if any((root / parent).is_symlink() for parent in name.parents[:-1]):
        return False
    if not member.issym():
        return member.isfile() or member.isdir()
    # Only leading `..` can be counted: a later one may follow another link.
    target = PurePosixPath(member.linkname)
    ups = target.parts.count("..")
    return not target.is_absolute() and ".." not in target.parts[ups:] and ups < len(name.parts)


def create_entry(tar: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
    if member.isdir():
        path.mkdir(parents=True, exist_ok=True)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    if member.issym():
        path.symlink_to(member.linkname)
    elif content := tar.extractfile(member):
        with path.open("xb") as file:
            shutil.copyfileobj(content, file)
        path.chmod(member.mode & 0o755 | 0o600)
