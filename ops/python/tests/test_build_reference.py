"""Generated Dockerfiles give the same files and configuration as with BuildKit.

TIDEPOOL_BUILD_SEEDS=FIRST..END chooses other seeds.
"""

import hashlib
import json
import os
import stat
import subprocess
import tarfile
from collections import Counter
from pathlib import Path

import pytest
from docker_engine import BASE, Docker
from dockerfiles import Generator

from tidepool import Client

DEFAULT_SEEDS = "0..200" if os.getenv("TIDEPOOL_LONG") == "1" else "160..164"
SEEDS = range(*map(int, os.getenv("TIDEPOOL_BUILD_SEEDS", DEFAULT_SEEDS).split("..")))
CONFIG = {
    "env": "Env",
    "cwd": "WorkingDir",
    "user": "User",
    "entrypoint": "Entrypoint",
    "cmd": "Cmd",
    "shell": "Shell",
    "on_build": "OnBuild",
    "labels": "Labels",
}
# A sandbox would add files of its own. A bind mount shows the image as it is.
LISTING = f"""FROM {BASE}
RUN --mount=from=generated,target=/image cd /image \\
    && find . -mindepth 1 -exec stat -c '%n %f %u:%g' {{}} + \\
    && find . -type f -exec md5sum {{}} + -exec stat -c '%n has %h names' {{}} + \\
    && find . -type l -exec stat -c %N {{}} +
"""


def run_tidepool(*arguments: str | Path) -> str:
    return subprocess.check_output(["tidepool", *arguments], text=True)


def list_archive(path: Path) -> set[str]:
    """Describes the files of a tar as LISTING does."""
    lines = set()
    with tarfile.open(path) as tar:
        links = Counter(member.linkname for member in tar if member.islnk())
        for member in tar:
            name, kind = f"./{member.name}", stat.S_IFDIR
            if member.issym():
                kind = stat.S_IFLNK
                lines.add(f"'{name}' -> '{member.linkname}'")
            elif content := tar.extractfile(member):
                kind = stat.S_IFREG
                lines.add(f"{hashlib.md5(content.read()).hexdigest()}  {name}")
                lines.add(f"{name} has {links[member.linkname or member.name] + 1} names")
            lines.add(f"{name} {kind | member.mode:x} {member.uid}:{member.gid}")
    return lines


def list_image(client: Client, directory: Path) -> set[str]:
    directory.mkdir()
    (directory / "Dockerfile").write_text(LISTING)
    log: list[str] = []
    client.build_image("", directory, cache=False, on_log=log.append)
    return {line for line in "".join(log).splitlines() if not line.startswith("line ")}


@pytest.mark.parametrize("seed", SEEDS)
def test_image_equals_that_of_buildkit(
    client: Client, docker: Docker, tmp_path: Path, seed: int
) -> None:
    generator, context = Generator(seed), tmp_path / f"context-{seed}"
    generator.write_context(context)
    args = generator.make_args()
    print(
        args, *[(context / name).read_text() for name in [".dockerignore", "Dockerfile"]], sep="\n"
    )
    (tmp_path / "key").write_text("open sesame")
    options = [f"--build-arg={name}={value}" for name, value in args.items()]
    options.append(f"--secret=id=key,src={tmp_path}/key")
    expected = docker.build(context, options, tmp_path / "files.tar")
    assert isinstance(expected, dict), expected

    # Each client has its own code for `.dockerignore`.
    if seed % 2:
        client.build_image("generated", context, args=args, secrets={"key": "open sesame"})
    else:
        run_tidepool("image", "build", "generated", context, "--quiet", *options)
    image = json.loads(run_tidepool("image", "show", "generated", "--json"))
    for ours, theirs in CONFIG.items():
        default = "/" if ours == "cwd" else None
        assert (image.get(ours) or default) == (expected.get(theirs) or default), ours
    ours, theirs = list_image(client, tmp_path / "listing"), list_archive(tmp_path / "files.tar")
    assert not ours ^ theirs, (
        f"Tidepool: {sorted(ours - theirs)}\nBuildKit: {sorted(theirs - ours)}"
    )
