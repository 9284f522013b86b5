"""Names the Rust tests that their crate's manifest leaves out of every run. `ops/lint` calls it."""

import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

UNIT_TEST = re.compile(r"#\[(tokio::)?test\b")
DOC_FENCE = re.compile(r"^\s*//[/!] ```(\w*)", re.MULTILINE)


def has_doc_test(source: str) -> bool:
    opening_fences = DOC_FENCE.findall(source)[::2]
    return any(kind in ("", "rust", "no_run", "should_panic") for kind in opening_fences)


def check_sources(crate: Path) -> Iterator[str]:
    manifest = tomllib.loads((crate / "Cargo.toml").read_text())
    binaries = {crate / binary.get("path", ""): binary for binary in manifest.get("bin", [])}
    has_library = (crate / "src/lib.rs").exists()
    owner = manifest.get("lib", {}) if has_library else binaries.get(crate / "src/main.rs", {})
    for file in crate.glob("src/**/*.rs"):
        target, source = binaries.get(file, owner), file.read_text()
        if target.get("test") is False and UNIT_TEST.search(source):
            yield f"{file} has a test: remove `test = false` from {crate}/Cargo.toml"
        if target.get("doctest") is False and has_doc_test(source):
            yield f"{file} has an example: remove `doctest = false` from {crate}/Cargo.toml"


def check_test_modules(crate: Path) -> Iterator[str]:
    main = crate / "tests/main.rs"
    if not main.exists():
        return
    targets = tomllib.loads((crate / "Cargo.toml").read_text())["test"]
    known = {"main", *re.findall(r"mod (\w+);", main.read_text()), *(t["name"] for t in targets)}
    for entry in main.parent.iterdir():
        if (entry.suffix == ".rs" or any(entry.glob("*.rs"))) and entry.stem not in known:
            yield f"{entry} is never built: add `mod {entry.stem};` to {main}"


if __name__ == "__main__":
    members = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["members"]
    checks = (check_sources, check_test_modules)
    faults = [fault for member in members for check in checks for fault in check(Path(member))]
    sys.exit("\n".join(faults) or 0)
