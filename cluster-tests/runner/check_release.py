"""A step of the release's workflow: each subject needs a long run of this version, or a reason."""

import sys
from collections.abc import Iterator

from table import Subject, Table, read_table


def find_waiver(subject: Subject, version: str) -> str:
    """Returns the written reason why this version has no long run, or an empty text."""
    waived, _, reason = subject.long_waived.partition(":")
    return reason.strip() if waived == version and subject.long_passed != version else ""


def find_missing_long_runs(table: Table, version: str) -> Iterator[str]:
    for subject in table.subjects:
        if subject.long_passed != version and not find_waiver(subject, version):
            yield (
                f"{subject.name}: run ops/test --long {subject.name} and write "
                f'long_passed = "{version}", or else write long_waived = "{version}: REASON"'
            )


def main() -> int:
    if len(sys.argv) != 2 or not sys.argv[1]:
        print("usage: check_release.py VERSION", file=sys.stderr)
        return 2
    table, version = read_table(), sys.argv[1]
    for subject in table.subjects:
        if reason := find_waiver(subject, version):
            print(f"{subject.name} has no long run: {reason}")
    faults = [*find_missing_long_runs(table, version)]
    for fault in faults:
        print(f"error: cluster-tests/subjects.toml: {fault}", file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
