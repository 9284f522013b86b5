"""The lint `subjects`: holds cluster-tests/subjects.toml against the tests and the folders."""

import json
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from paths import select_subjects
from shell import read_output
from table import ROOT, Table, read_table

# A test, as the id of its binary and its name.
Test = tuple[str, str]


def find_wrong_entries(table: Table) -> Iterator[str]:
    for subject in table.subjects:
        for name in {*subject.needs, *subject.short_needs, *subject.long_needs} - {*table.needs}:
            yield f"{subject.name}: there is no need {name}"
        for pattern in subject.paths:
            if not any(ROOT.glob(pattern)):
                yield f"{subject.name}: the path {pattern} matches nothing"
        if subject.has_ordinary_form and not 1 <= len([*subject.short, *subject.short_steps]) <= 3:
            yield f"{subject.name}: a short list has one to three entries"


def find_unselected_folders(table: Table, files: Iterable[str]) -> Iterator[str]:
    """A folder of the product needs a subject that CI runs. For tests, a long form is enough."""
    ordinary = [subject for subject in table.subjects if subject.has_ordinary_form]
    selects: dict[str, bool] = {}
    for file in files:
        folder = file.rpartition("/")[0]
        if folder and not selects.get(folder):
            is_test = file.startswith("cluster-tests/")
            selects[folder] = bool(select_subjects(table.subjects if is_test else ordinary, file))
    for folder in sorted(selects):
        if not selects[folder]:
            yield f"the folder {folder} selects no subject: add it to the paths of its tests"


def find_wrong_filters(
    table: Table, tests: Mapping[Test, bool], matches: Mapping[str, set[Test]]
) -> Iterator[str]:
    """`tests` tells whether each test is ignored. `matches` has the tests of each filter."""
    for text, matched in matches.items():
        if not matched:
            yield f"this filter matches no test: {text}"
    owners = Counter(test for s in table.subjects if s.tests for test in matches[s.tests])
    for test in tests:
        if owners[test] != 1:
            yield f"{' '.join(test)} has {owners[test]} subjects, but needs exactly one"
    for subject in table.subjects:
        for name in subject.short:
            named = [test for test in tests if test[1] == name]
            if len(named) != 1 or named[0] not in matches[subject.tests] or tests[named[0]]:
                yield f"{subject.name}: {name} is not one ordinary test of this subject"


def list_matches(filters: list[str]) -> tuple[dict[Test, bool], dict[str, set[Test]]]:
    tests: dict[Test, bool] = {}
    matches: dict[str, set[Test]] = {}
    with tempfile.TemporaryDirectory() as directory:
        # With these two files, nextest does not call cargo for each filter.
        binaries, metadata = Path(directory, "binaries"), Path(directory, "metadata")
        listing = 'run_nextest list --message-format=json "$@"'
        binaries.write_text(read_output(listing, "--workspace", "--list-type=binaries-only"))
        metadata.write_text(read_output("cargo metadata --format-version=1 --all-features"))
        options = [f"--binaries-metadata={binaries}", f"--cargo-metadata={metadata}"]
        for text in ["all()", *filters]:
            output = read_output(listing, *options, "--run-ignored=all", f"--filterset={text}")
            cases = {
                (binary, name): case
                for binary, suite in json.loads(output)["rust-suites"].items()
                for name, case in suite["testcases"].items()
            }
            tests |= {test: case["ignored"] for test, case in cases.items()}
            matches[text] = {
                t for t, c in cases.items() if c["filter-match"]["status"] == "matches"
            }
    return tests, matches


def main() -> int:
    table = read_table()
    filters = [table.slow, *(s.tests for s in table.subjects)]
    filters += [need.only for need in table.needs.values()]
    faults = [*find_wrong_entries(table)]
    files = read_output("ops/lib/list-files").split("\0")
    faults += find_unselected_folders(table, [file for file in files if (ROOT / file).is_file()])
    faults += find_wrong_filters(table, *list_matches([text for text in filters if text]))
    for fault in faults:
        print(f"error: cluster-tests/subjects.toml: {fault}", file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
