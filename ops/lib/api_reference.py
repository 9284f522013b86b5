"""Writes docs/reference/openapi.json and api.md from the built daemon, or checks them."""

import argparse
import json
import subprocess
import sys
from pathlib import Path

from api_compatibility import find_breaks, is_announced, list_announced, list_promises
from api_markdown import render_reference

ROOT = Path(__file__).resolve().parents[2]
RELEASED = ROOT / "scheduler/host/released-api.txt"
RELEASED_HEADER = """\
# The API that releases have promised. `ops/api-reference --check` compares today's with it.
# At a release, `ops/api-reference --release` writes it anew. Nobody edits it.
"""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("ops/api-reference", description=__doc__)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--daemon", type=Path, help="default: builds tidepool-host")
    source.add_argument("--document", type=Path, help="an OpenAPI document in place of a daemon")
    parser.add_argument(
        "--changelog", type=Path, default=ROOT / "CHANGELOG.md", help="it names the allowed breaks"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="write nothing; fail if a file is stale")
    mode.add_argument("--release", action="store_true", help="also promise today's whole API")
    return parser.parse_args()


def build_daemon() -> Path:
    build = subprocess.run([ROOT / "ops/lib/build", "quick"], stdout=subprocess.PIPE, text=True)
    if build.returncode != 0:
        sys.exit("error: tidepool-host cannot be built, for the reason above")
    return Path(build.stdout.strip(), "tidepool-host")


def read_document(options: argparse.Namespace) -> str:
    if options.document:
        return Path(options.document).read_text()
    daemon = options.daemon or build_daemon()
    if not daemon.exists():
        sys.exit(f"error: {daemon} does not exist: name a built tidepool-host, or omit --daemon")
    return subprocess.check_output([daemon.resolve(), "--print-openapi"], text=True)


def main() -> None:
    options = parse_options()
    text = read_document(options)
    document = json.loads(text)
    released = [line for line in RELEASED.read_text().splitlines() if not line.startswith("#")]
    announced = list_announced(options.changelog.read_text())
    faults = [
        f"breaks the released API: {why}; undo that, or name it with its upgrade step in the "
        "changelog, as docs/design/95-api-document.md describes"
        for why in find_breaks(released, document)
        if not is_announced(why, announced)
    ]
    files = {
        ROOT / "docs/reference/openapi.json": text,
        ROOT / "docs/reference/api.md": render_reference(document),
    }
    if options.release and not faults:
        files[RELEASED] = RELEASED_HEADER + "\n".join(list_promises(document)) + "\n"
    for path, content in files.items():
        if not options.check:
            path.write_text(content)
        elif not path.exists() or path.read_text() != content:
            faults.append(f"{path.relative_to(ROOT)} is stale: run ops/api-reference")
    if faults:
        sys.exit("\n".join(f"error: {fault}" for fault in faults))


if __name__ == "__main__":
    main()
