"""Prints the licences of the crates that Tidepool's programs contain. `ops/package` calls it."""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

LICENCE_FILES = ("LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE")
# Deep enough for the C libraries that crates bring along, such as rocksdb/LICENSE.Apache.
SEARCH_PATTERNS = ("*", "*/*")
RULE = "=" * 100


def run_cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def list_linked_crates(packages: list[str]) -> set[tuple[str, str]]:
    """Returns the name and version of each crate whose code the packages contain."""
    selection = [f"--package={package}" for package in packages]
    tree = run_cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", *selection)
    lines = (line.split() for line in tree.splitlines() if line)
    return {(words[0], words[1].removeprefix("v")) for words in lines}


def read_licence_texts(crate: Path) -> set[str]:
    paths = (path for pattern in SEARCH_PATTERNS for path in crate.glob(pattern))
    files = (p for p in paths if p.is_file() and p.name.upper().startswith(LICENCE_FILES))
    return {file.read_text(errors="replace").strip() for file in files if file.suffix != ".rs"}


def main() -> None:
    linked = list_linked_crates(sys.argv[1:])
    crates_by_text: dict[str, list[str]] = defaultdict(list)
    print("Tidepool's programs contain these Rust crates. Their licence texts follow the list.\n")
    for crate in json.loads(run_cargo("metadata", "--format-version=1"))["packages"]:
        is_own = crate["source"] is None
        if is_own or (crate["name"], crate["version"]) not in linked:
            continue
        name = f"{crate['name']} {crate['version']}"
        print(f"{name}: {crate['license']}; source: {crate['repository'] or 'the crate'}")
        for text in sorted(read_licence_texts(Path(crate["manifest_path"]).parent)):
            crates_by_text[text].append(name)
    for text, names in crates_by_text.items():
        print("", RULE, *names, RULE, text, sep="\n")


if __name__ == "__main__":
    main()
