"""A step of the release's workflow: each subject's long run must have passed with this version."""

import sys
from collections.abc import Iterator

from table import Table, read_table


def find_missing_long_runs(table: Table, version: str) -> Iterator[str]:
    for subject in table.subjects:
        if subject.long_passed != version:
            command = f"ops/test --long {subject.name}"
            yield f"{subject.name}: run {command}, and write {version} into long_passed"


def main() -> int:
    if len(sys.argv) != 2:
        print("usage: check_release.py VERSION", file=sys.stderr)
        return 2
    faults = [*find_missing_long_runs(read_table(), sys.argv[1])]
    for fault in faults:
        print(f"error: cluster-tests/subjects.toml: {fault}", file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
