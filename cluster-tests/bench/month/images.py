"""Measures what hosts fetch of images, and whether many images fill a host's disk."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benches.machine import BenchError, run, say
from counters import ReceivedBytes
from sites import Site, run_episode

MIB = 1 << 20
FILE_BYTES = 128 << 10
# Each image of the last part has an eighth of the host's disk, and all have ten times that disk.
DISK_PARTS = 8
FIRST_COMMAND = "python3 -c 'import asyncio, json, sqlite3'"
READ_ALL = "find /data /usr -type f -exec cat {} + >/dev/null"


def count_bytes(root: Path) -> int:
    return int(run("du", "--summarize", "--bytes", root).split()[0])


def fill_image(image: Path, root: Path, image_bytes: int) -> list[Path]:
    """Adds files of random bytes to a copy of `root`, and returns them."""
    run("cp", "--archive", root, image)
    (image / "data").mkdir()
    count = max(image_bytes - count_bytes(image), FILE_BYTES) // FILE_BYTES
    files = [image / "data" / str(number) for number in range(count)]
    for file in files:
        file.write_bytes(os.urandom(FILE_BYTES))
    return files


def measure_fetches(site: Site, root: Path, image_bytes: int) -> dict[str, float]:
    front, image = site.hosts["front"], site.directory / "image"
    files = fill_image(image, root, image_bytes)
    size = count_bytes(image)
    say("importing two large images")
    front.import_image("first", image)
    for file in files[: size // 20 // FILE_BYTES]:
        file.write_bytes(os.urandom(FILE_BYTES))
    front.import_image("second", image)
    shutil.rmtree(image)
    with site.run_host("cold", "--spot=none") as api:
        received = ReceivedBytes(api.pid)
        api.create("cold", "first", host="cold")
        api.exec("cold", "sh", "-ec", FIRST_COMMAND)
        cold = received.read()
        api.exec("cold", "sh", "-ec", READ_ALL)
        api.forget("cold")
        whole = received.read()
        run_episode(api, "sibling", "second", READ_ALL, host="cold")
        sibling = received.read() - whole
    return {
        "cold_image_fetched_share": cold / size,
        "whole_image_fetched_share": whole / size,
        "sibling_image_fetched_share": sibling / size,
    }


def import_images(site: Site, root: Path, count: int, image_bytes: int) -> list[str]:
    """Each image repeats its own random block, so it is large on a host and small in the store."""
    image, names = site.directory / "image", [f"large-{number}" for number in range(count)]
    # A shell, cat and head with their libraries are all that an episode needs.
    programs = ["/bin/sh", "/bin/cat", "/usr/bin/head"]
    image.mkdir()
    loaded = run("chroot", root, "ldd", *programs).split()
    for path in {*programs, *(word for word in loaded if word[0] == "/" and word[-1] != ":")}:
        (image / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        run("sh", "-c", 'chroot "$0" cat "$1" >"$2" && chmod +x "$2"', root, path, image / path[1:])
    for name in names:
        (image / "data").write_bytes(os.urandom(MIB) * (image_bytes // MIB))
        site.hosts["front"].import_image(name, image)
    shutil.rmtree(image)
    return names


def measure_failures(site: Site, root: Path, disk_bytes: int, disks: int) -> dict[str, float]:
    say(f"running episodes on images of {disks} times a host's disk")
    names = import_images(site, root, disks * DISK_PARTS, disk_bytes // DISK_PARTS)
    disk, place = site.directory / "disk", site.directory / "small"
    place.mkdir()
    run("truncate", f"--size={disk_bytes}", disk)
    run("mkfs.ext4", "-q", "-m", "0", disk)
    run("mount", "-o", "loop", disk, place)
    script = "cat /data >/dev/null; head -c 8M /dev/urandom >/result"
    with site.run_host("small", "--spot=none", f"--keep-disk={disk_bytes // 16}") as api:

        def has_failed(image: str) -> bool:
            try:
                run_episode(api, image, image, script, host="small")
            except BenchError as error:
                say(f"an episode has failed: {error}")
                return True
            return False

        with ThreadPoolExecutor(2) as pool:
            failed = sum(pool.map(has_failed, names))
    return {"failed_episodes": failed, "image_episodes": len(names)}
