"""The runner behind ops/test, which explains the arguments. `rotation.py` is that of CI."""

import os
import signal
import sys
import tempfile
from pathlib import Path

from choose import Form, Plan, build_plan, find_subjects, list_names
from report import say
from run import Run
from table import Subject, Table, read_table

EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


class UsageError(Exception):
    pass


def parse_arguments(table: Table, arguments: list[str]) -> tuple[Form, list[Subject], str]:
    """Returns the form, the subjects, and the name that has chosen them, if any."""
    match arguments:
        case []:
            return Form.SHORT, table.subjects, ""
        case ["--all"]:
            return Form.WHOLE, table.subjects, ""
        case ["--long"]:
            return Form.LONG, table.subjects, ""
        case ["--long", name] | [name, "--long"]:
            form = Form.LONG
        case [name] if not name.startswith("-"):
            form = Form.WHOLE
        case _:
            raise UsageError(f"`{' '.join(arguments)}` fits no form of ops/test --help")
    subjects = find_subjects(table, name)
    if not subjects:
        raise UsageError(f"there is no subject {name}: it is one of {' '.join(list_names(table))}")
    if form is Form.WHOLE and not any(subject.has_ordinary_form for subject in subjects):
        raise UsageError(f"the subject {name} has only a long form: run ops/test --long {name}")
    return form, subjects, name


def describe_omissions(table: Table, plan: Plan) -> list[str]:
    """Names what the arguments have left out, with the command that runs it."""
    ordinary = [subject for subject in table.subjects if subject.has_ordinary_form]
    others = (
        ordinary if plan.form is Form.SHORT else [s for s in ordinary if s not in plan.subjects]
    )
    lines = []
    if others:
        amount = "all but the short lists of" if plan.form is Form.SHORT else "the subjects"
        names = " ".join(subject.name for subject in others)
        lines.append(f"{amount} {names}: run ops/test SUBJECT, or ops/test --all")
    if plan.subjects != table.subjects or plan.form is not Form.LONG:
        rest = [s.name for s in table.subjects if s not in ordinary and s not in plan.subjects]
        lines.append(f"further long tests, and {' '.join(rest)}: run ops/test --long")
    return lines


def main() -> int:
    table = read_table()
    if sys.argv[1:] == ["--parts"]:
        print("\n".join(list_names(table)))
        return 0
    arguments = sys.argv[1:]
    # The variable is another way to ask for the long run.
    if os.environ.pop("TIDEPOOL_LONG", "") == "1" and "--long" not in arguments:
        arguments = ["--long", *(word for word in arguments if word != "--all")]
    try:
        form, subjects, name = parse_arguments(table, arguments)
    except UsageError as error:
        say(f"error: {error}")
        return EXIT_USAGE
    if form is Form.LONG:
        os.environ["TIDEPOOL_LONG"] = "1"
    plan = build_plan(table, subjects, form)
    with tempfile.TemporaryDirectory(prefix="tptest.") as scratch:
        run = Run(table, Path(scratch), is_ci=False)
        if able := run.prepare(plan):
            run.carry_out(able, "")
        else:
            run.report.note_omission("all tests, because the set-up or the build has failed")
        for line in describe_omissions(table, plan):
            run.report.note_omission(line)
        return run.finish(f"test-times-{name}.txt" if name else "test-times.txt")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        say("interrupted")
        sys.exit(EXIT_INTERRUPTED)
