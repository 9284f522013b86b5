"""The parts that create sandboxes, fetch an image and upload a file."""

import random
import shutil
import subprocess
import tarfile
import time
from io import BytesIO
from pathlib import Path

from baseline import Container
from benches.api import Api
from benches.daemons import SeparateStore
from benches.machine import BenchError, flush_disk, now_ms, run, time_command
from part import Part
from workload import BINARY, IMAGE

FILES_OF_A_DIRECTORY = 50
CREATE_PAUSE_S = 0.4


def time_creation(part: Part, api: Api, figure: str, image: str, *argv: str, **limits: int) -> None:
    began_ms = now_ms()
    sandbox = api.create("new", image, **limits)
    turn = api.exec(sandbox, *argv)
    if turn.output != "ok\n":
        raise BenchError(f"a new sandbox responded {turn.output!r}")
    part.figures.add(f"{figure}_ms", turn.responded_ms - began_ms)
    part.figures.add(f"{figure}_committed_ms", turn.committed_ms - began_ms)
    api.forget(sandbox)


def measure_create(part: Part) -> None:
    plain = Container(part.directory, part.workload_root, "true")
    with part.run_host() as api:
        for number in range(part.quick_rounds):
            # The host makes its spare container now, and not beside the baseline.
            time.sleep(CREATE_PAUSE_S)
            part.figures.add("runc_run_ms", plain.time_run())
            # With a limit of its own, it belongs to no series.
            time_creation(part, api, "create_first", IMAGE, BINARY, "true", pids=1000 + number)
            time.sleep(CREATE_PAUSE_S)
            time_creation(part, api, "create", IMAGE, BINARY, "true")


def write_image(archive: Path, base: Path, size: float) -> None:
    """Packs a Debian root, and fills it up with files of 1 to 256 KiB that compress to half."""
    run("tar", "--create", "--file", archive, "--directory", base, ".")
    missing, chance, number = size - archive.stat().st_size, random.Random(1), 0
    with tarfile.open(archive, "a") as tar:
        while missing > 0:
            directory = tarfile.TarInfo(f"./opt/{number // FILES_OF_A_DIRECTORY}")
            if number % FILES_OF_A_DIRECTORY == 0:
                directory.type, directory.mode = tarfile.DIRTYPE, 0o755
                tar.addfile(directory)
            content = chance.randbytes(int(2 ** chance.uniform(9, 17))).hex().encode()
            file = tarfile.TarInfo(f"{directory.name}/{number}")
            file.size = len(content)
            tar.addfile(file, BytesIO(content))
            missing, number = missing - file.size, number + 1


def measure_cold_image(part: Part, base: Path) -> None:
    archive, unpacked = part.directory / "image.tar", part.directory / "unpacked"
    write_image(archive, base, part.scale * 1e9)
    part.figures.add("cold_image_bytes", archive.stat().st_size)
    store = SeparateStore(part.binaries, part.directory)
    with store.run():
        with store.run_host("importer") as api:
            api.import_image("large", archive)
        for number in range(part.rounds):
            unpacked.mkdir()
            flush_disk(part.directory)
            part.figures.add("tar_x_ms", time_command("tar", "-xf", archive, "-C", unpacked))
            shutil.rmtree(unpacked)
            flush_disk(part.directory)
            with store.run_host(f"cold-{number}") as api:
                time_creation(part, api, "cold_image", "large", "sh", "-c", "echo ok")


def measure_upload(part: Part) -> None:
    size = max(int(part.scale * 1e9), 1)
    source, copy = part.directory / "source", part.directory / "copy"

    def add(figure: str, took_ms: float) -> None:
        part.figures.add(f"{figure}_ms", took_ms)
        part.figures.add(f"{figure}_mb_per_s", size / 1000 / took_ms)

    with part.run_host() as api:
        for number in range(part.rounds):
            with source.open("wb") as file:
                # New bytes in each round: the store would not take the same ones again.
                argv = [f"{part.workload_root}{BINARY}", "random", str(size), str(number << 32)]
                subprocess.run(argv, stdout=file, check=True)
            sandbox = api.create("target", IMAGE)
            flush_disk(part.directory)
            dd = ["dd", f"if={source}", f"of={copy}", "bs=1M", "conv=fsync"]
            add("synced_copy", time_command(*dd))
            began_ms = now_ms()
            # With a key, as the Python client sends it, the host also takes a digest.
            path = f"sandboxes/{sandbox}/files/content?path=/upload&key=upload"
            written = api.call("PUT", path, source)
            add("upload", now_ms() - began_ms)
            if written["bytes"] != size:
                raise BenchError(f"{written['bytes']} of {size} bytes have arrived")
            copy.unlink()
            api.forget(sandbox)
