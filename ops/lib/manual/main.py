"""Generates the manual's references, and checks the manual against the product.

generate     writes docs/reference from the binaries; needs root
references   fails if docs/reference is stale, or an example has an unknown command or option
sessions     runs the commands of all chapters, or of the named ones, and compares their output
outputs      runs them too, and writes the real output into each chapter where it differs
figures      puts the result of `ops/bench NAME --json`, from stdin, into docs/benchmarks.md or
             docs/crab.md; of several results, it takes the medians
links        fails if a link leads nowhere, or a command is neither run nor has a reason why not;
             needs no root and no build
"""

import argparse
import difflib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from benchmarks import fill_in_figures
from examples import find_unchecked_commands, list_chapters
from help_text import Help, read_help
from launcher import isolate_network
from links import find_broken_links, find_unlisted_designs, find_upward_imports
from machines import start_machine
from markdown import ROOT, ManualError, Page
from references import build_cli_page, build_configuration_page, build_metrics_page
from sessions import run_sessions
from usage import find_wrong_usage

BINARIES = ["tidepool", "tidepool-host", "tidepool-store"]
METRICS_ADDRESS = "127.0.0.1:9440"


def list_files() -> list[str]:
    names = subprocess.check_output([ROOT / "ops/lib/list-files"], text=True).split("\0")
    return sorted({name for name in names if (ROOT / name).is_file()})


def build_binaries() -> Path:
    return Path(subprocess.check_output([ROOT / "ops/lib/build", "quick"], text=True).strip())


def read_metrics(binaries: Path) -> str:
    isolate_network()
    with start_machine(binaries, f'metrics-listen = "{METRICS_ADDRESS}"\n'):
        with build_opener(ProxyHandler({})).open(f"http://{METRICS_ADDRESS}/metrics") as response:
            return str(response.read().decode())


def build_references(binaries: Path, helps: dict[str, Help]) -> dict[Path, str]:
    cli, host, store = (helps[name] for name in BINARIES)
    pages = {
        "cli.md": build_cli_page(cli, store),
        "configuration.md": build_configuration_page(host, store),
        "metrics.md": build_metrics_page(read_metrics(binaries)),
    }
    return {ROOT / "docs/reference" / name: text for name, text in pages.items()}


def find_stale_references(references: dict[Path, str]) -> Iterator[str]:
    for path, text in references.items():
        committed = path.read_text() if path.exists() else ""
        if committed != text:
            lines = difflib.unified_diff(committed.splitlines(), text.splitlines(), lineterm="")
            changes = "\n".join(list(lines)[2:40])
            yield f"{path.relative_to(ROOT)} is stale: run ops/manual generate\n{changes}"


def run_api_reference(binaries: Path, *options: str) -> list[str]:
    argv = [str(ROOT / "ops/api-reference"), "--daemon", str(binaries / "tidepool-host"), *options]
    return ["ops/api-reference has failed"] if subprocess.call(argv) else []


def find_wrong_examples(helps: dict[str, Help]) -> Iterator[str]:
    for file in list_files():
        # The other pages have diagrams and key contexts that begin like commands.
        if file.endswith(".md") and file not in ("ARCHITECTURE.md", "docs/reference/formats.md"):
            for fault in find_wrong_usage(Page((ROOT / file).read_text()), helps):
                yield f"{file}: {fault}"


def run_task(task: str, binaries: Path | None, pages: list[str]) -> list[str]:
    """Returns the faults that the task found."""
    if task == "figures":
        fill_in_figures(sys.stdin.read())
        return []
    if task == "links":
        faults = [*find_broken_links(ROOT, list_files()), *find_upward_imports(ROOT)]
        for chapter in list_chapters():
            faults += find_unchecked_commands(chapter, (ROOT / chapter).read_text())
        return [*faults, *find_unlisted_designs(ROOT)]
    binaries = binaries.resolve() if binaries else build_binaries()
    if task in ("sessions", "outputs"):
        rootfs = subprocess.check_output([ROOT / "ops/rootfs", "lean"], text=True)
        return run_sessions(binaries, Path(rootfs.strip()), pages, updates=task == "outputs")
    helps = {name: read_help(binaries, name) for name in BINARIES}
    references = build_references(binaries, helps)
    if task == "generate":
        for path, text in references.items():
            path.write_text(text)
        return run_api_reference(binaries)
    stale = [*find_stale_references(references), *run_api_reference(binaries, "--check")]
    return [*stale, *find_wrong_examples(helps)]


def main() -> int:
    parser = argparse.ArgumentParser(
        "ops/manual", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    tasks = ["generate", "references", "sessions", "outputs", "figures", "links"]
    parser.add_argument("task", choices=tasks)
    parser.add_argument("pages", nargs="*", metavar="PAGE", help="chapters for sessions or outputs")
    text = "a directory with built binaries [default: builds them]"
    parser.add_argument("--binaries", type=Path, metavar="DIR", help=text)
    options = parser.parse_intermixed_args()
    try:
        faults = run_task(options.task, options.binaries, options.pages)
    except (ManualError, OSError, subprocess.SubprocessError) as error:
        faults = [str(error)]
    for fault in faults:
        print(f"error: {fault}", file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
