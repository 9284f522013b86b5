"""usage: rotation.py DEADLINE

The second half of .ci/run: runs the linters, and then whole subjects in the order of
`order_subjects`. It starts no subject after the DEADLINE, in seconds since 1970.
"""

import os
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from changes import read_changes
from choose import LINTERS, Form, Record, build_plan, order_subjects
from records import digest_paths, read_records, write_record
from report import say
from run import Run
from shell import read_output
from table import ROOT, Subject, Table, read_table


def read_commit_number() -> int:
    """Returns a number that differs between commits. A tree without history gets 0."""
    return int(read_output("git rev-parse --short=7 HEAD 2>/dev/null || echo 0"), 16)


def run_in_turn(run: Run, table: Table, subject: Subject, deadline: float) -> bool:
    """Returns whether the subject has begun before the deadline."""
    if time.time() >= deadline:
        return False
    plan = run.prepare(build_plan(table, [subject], Form.WHOLE))
    if plan is None:
        sys.exit(run.finish("test-times-ci.txt"))
    # A need can take many minutes.
    if time.time() >= deadline:
        return False
    turn = read_records().get(subject.name, Record()).turn
    turn = read_commit_number() % 1000 if turn is None else turn
    os.environ["TIDEPOOL_TEST_TURN"] = str(turn)
    has_passed = run.carry_out(plan, f" of {subject.name}")
    # After a failure, the next run repeats the same turn.
    record = read_records().get(subject.name, Record())
    write_record(subject.name, replace(record, turn=turn + has_passed))
    return True


def main(deadline: float) -> int:
    table = read_table()
    digests = {subject.name: digest_paths(subject) for subject in table.subjects}
    changes = read_changes(ROOT)
    if not changes:
        say("warning: this tree lacks git's history, so the order ignores what its commits changed")
    ordered = order_subjects(table.subjects, read_records(), digests, changes, read_commit_number())
    say(f"the order of the subjects: {' '.join(subject.name for subject in ordered)}")
    late = []
    with tempfile.TemporaryDirectory(prefix="tptest.") as scratch:
        run = Run(table, Path(scratch), is_ci=True)
        for subject in ordered:
            own_deadline = float("inf") if subject.name == LINTERS else deadline
            if not run_in_turn(run, table, subject, own_deadline):
                late.append(subject.name)
        if late:
            run.report.note_omission(f"the subjects {' '.join(late)}: the time was over")
        run.report.note_omission("the long run: run ops/test --long")
        return run.finish("test-times-ci.txt")


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
