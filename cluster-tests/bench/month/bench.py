"""Measures a cluster after a month of training, with the shortcuts of Linux 6.1. Needs root.

parts:
  ages     an old cluster beside a young one: the bytes of an idle host, and the cost of requests
  heap     the memory that daemons keep for removed episodes
  fetches  the part of an image that a host fetches for a first command, and for a similar image
  disk     episodes on images that together have ten times the host's disk

method:
  - Each cluster has a separate store of one node. Each host has a gateway for the E2B API, and the
    setting `image-fetch = "used"`.
  - An episode is a creation with a time to live, one command that writes a file, and a removal.
  - `ages`: The old cluster has 50,000 images and 100,000 stopped sandboxes, and the young one a
    hundredth of each. They are copies of one image and of one paused sandbox of the E2B API, which
    are written through the store's client. Each cluster has a lasting host and a spot host.
  - The idle bytes are those that the spot host receives in its first 30 s.
  - The cost of a request is the CPU time of the store and of all hosts, with their children. It is
    the median of three rounds that alternate between the clusters, after one request that is not
    counted. The start of a host includes the 3 s after it.
  - `heap`: One host is asked for the episodes, and another one runs them, four at a time. Nobody
    lists sandboxes. The heap is what malloc has handed out, at its least in 30 s without
    requests. It leaves out the store's bounded caches: RocksDB, raft's logs and the recent links.
  - `fetches`: The image is a Debian root with Python, filled up with files of random bytes. The
    second image has other bytes in 5 % of its size, and is read after all of the first one. A share
    is the bytes that the host receives, divided by the size of the image.
  - `disk`: A host has a disk of 512 MiB with ext4. It runs two episodes at a time, each with an
    image of its own of 64 MiB. An episode reads all of its image, and writes 8 MiB.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from ages import measure_idle, measure_requests
from benches import OPS
from benches.machine import BenchError, say
from benches.named_parts import build_parser, report_parts
from benches.options import choose_programs
from heap import measure_heaps
from images import MIB, measure_failures, measure_fetches
from launcher import isolate_network, remove_directory
from sites import Site

PARTS = ["ages", "heap", "fetches", "disk"]
YOUTH = 100
# Each option with its default and its meaning.
SIZES = {
    "--images": (50_000, "of the old cluster"),
    "--sandboxes": (100_000, "the stopped ones of the old cluster"),
    "--requests": (20, "the episodes in each round of ages"),
    "--idle-s": (30, "the time for the idle bytes, and for each rest of the heaps"),
    "--episodes": (5000, "in heap"),
    "--image-mb": (1000, "the size of an image in fetches"),
    "--disks": (10, "the size of all images in disk, as a multiple of the host's disk"),
}


def measure_ages(
    options: argparse.Namespace, work: Path, root: Path, daemons: ExitStack
) -> dict[str, float]:
    young, old = (Site(options.binaries, work / name, daemons) for name in ("young", "old"))
    for site, divisor in ((young, YOUTH), (old, 1)):
        # The rounds remove so many images.
        images = max(options.images // divisor, 6 * options.requests + 1)
        sandboxes = options.sandboxes // divisor
        say(f"writing {images} images and {sandboxes} stopped sandboxes")
        site.start_store()
        site.make_old(root, images, sandboxes)
        site.add_host("front")
    figures = measure_idle(young, old, options.idle_s)
    return figures | measure_requests(young, old, options.requests, options.idle_s)


def run_part(part: str, options: argparse.Namespace, root: Path) -> dict[str, float]:
    with ExitStack() as daemons:
        work = Path(tempfile.mkdtemp(prefix="tp-bench-", dir="/var/tmp"))
        daemons.callback(remove_directory, work)
        if part == "ages":
            return measure_ages(options, work, root, daemons)
        site = Site(options.binaries, work / part, daemons)
        if part == "heap":
            return measure_heaps(site, root, options.episodes, options.idle_s)
        site.start_store()
        site.add_host("front", "--no-sandboxes")
        if part == "fetches":
            return measure_fetches(site, root, options.image_mb * 10**6)
        return measure_failures(site, root, 512 * MIB, options.disks)


def main() -> int:
    options = build_parser("month", __doc__, PARTS, SIZES).parse_args()
    if os.geteuid() != 0:
        raise BenchError("the benchmark runs sandboxes, so it needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = Path(subprocess.check_output([OPS / "rootfs", "lean"], text=True).strip())
    choose_programs()
    isolate_network()
    sizes = ("images", "sandboxes", "episodes")
    return report_parts(options, lambda part: run_part(part, options, root), 4, sizes)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (BenchError, OSError, subprocess.CalledProcessError) as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
