"""Times a new sandbox with a volume of 1 GB, beside one with a hundredth of its files."""

import io
import random
import tarfile
from dataclasses import dataclass

from benches.api import Api
from benches.machine import BenchError, flush_disk, now_ms
from part import Part
from workload import BINARY, IMAGE

FILE_BYTES = 10**6
FILES = {"small": 10, "large": 1000}


@dataclass(frozen=True)
class Volume:
    name: str
    last_path: str
    last_content: bytes


def measure_volumes(part: Part) -> None:
    with part.run_host() as api:
        volumes = [fill_volume(part, api, name) for name in FILES]
        flush_disk(part.directory)
        for _ in range(part.quick_rounds):
            for volume in volumes:
                part.figures.add(f"volume_attach_{volume.name}_ms", time_attach(api, volume))


def create_writer(api: Api, volume: str) -> str:
    return api.create("writer", IMAGE, volumes=[{"name": volume, "path": "/v"}])


def fill_volume(part: Part, api: Api, name: str) -> Volume:
    source, draw = part.directory / "files.tar", random.Random(name)
    with tarfile.open(source, "w") as archive:
        for number in range(max(1, round(FILES[name] * part.scale))):
            entry, content = tarfile.TarInfo(f"{number}.bin"), draw.randbytes(FILE_BYTES)
            entry.size = FILE_BYTES
            archive.addfile(entry, io.BytesIO(content))
    api.call("POST", f"volumes/{name}", {})
    writer = create_writer(api, name)
    api.call("PUT", f"sandboxes/{writer}/files/content?path=/v&archive=true", source)
    api.forget(writer)
    source.unlink()
    return Volume(name, f"/v/{entry.name}", content)


def time_attach(api: Api, volume: Volume) -> float:
    """Returns the time until a new writer has committed a command and read one of the files."""
    began_ms = now_ms()
    writer = create_writer(api, volume.name)
    api.exec(writer, BINARY, "true")
    with api.open("GET", f"sandboxes/{writer}/files/content?path={volume.last_path}", None) as file:
        content = file.read()
    took_ms = now_ms() - began_ms
    if content != volume.last_content:
        raise BenchError(f"{volume.last_path} of the volume {volume.name} has other bytes")
    api.forget(writer)
    return took_ms
