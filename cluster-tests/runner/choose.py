"""Decides what runs, and in which order. Nothing here reads a file or a clock."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from math import inf

from paths import measure_distances
from table import Need, Subject, Table

# In CI, this subject runs first, and whatever the time is.
LINTERS = "checks"


class Form(Enum):
    SHORT = "short"
    WHOLE = "whole"
    LONG = "long"


@dataclass(frozen=True)
class Plan:
    """One run of nextest, and the steps beside it."""

    form: Form
    subjects: list[Subject]
    needs: list[Need]
    # A filter of nextest. It is empty if the subjects have only steps.
    tests: str
    steps: dict[str, str]


@dataclass(frozen=True)
class Record:
    """The past of a subject on this machine."""

    has_failed: bool = False
    # The time of the last pass, and the digest of the subject's paths at that time.
    passed_at: float = 0
    digest: str = ""
    # Chooses the chaos test's seeds and the daemons' shortcuts. Only a pass in CI moves it on.
    turn: int | None = None


def join_filters(filters: Iterable[str]) -> str:
    return " | ".join(f"({' '.join(text.split())})" for text in filters if text)


def find_subjects(table: Table, name: str) -> list[Subject]:
    """Returns the subject of this name, or all subjects of this part."""
    return [subject for subject in table.subjects if name in (subject.name, subject.part)]


def list_names(table: Table) -> list[str]:
    names = {name for subject in table.subjects for name in (subject.name, subject.part)}
    return sorted(names - {""})


def list_needs(table: Table, subject: Subject, form: Form) -> list[Need]:
    names = [*table.test_needs] if subject.tests else []
    names += subject.short_needs
    names += subject.needs if form is not Form.SHORT else []
    names += subject.long_needs if form is Form.LONG else []
    return [table.needs[name] for name in names]


def build_plan(table: Table, subjects: list[Subject], form: Form) -> Plan:
    if form is not Form.LONG:
        subjects = [subject for subject in subjects if subject.has_ordinary_form]
    steps: dict[str, str] = {}
    for subject in subjects:
        steps |= subject.short_steps
        steps |= subject.steps if form is not Form.SHORT else {}
        steps |= subject.long_steps if form is Form.LONG else {}
    if form is Form.SHORT:
        # In the profile `unprivileged`, `default()` stands for the tests that need no root.
        filters = [f"default() - ({table.slow})"]
        filters += [f"test(={name})" for subject in subjects for name in subject.short]
    else:
        filters = [subject.tests for subject in subjects]
    needs = [need for subject in subjects for need in list_needs(table, subject, form)]
    return Plan(form, subjects, list(dict.fromkeys(needs)), join_filters(filters), steps)


def leave_out_unmet(table: Table, plan: Plan, unmet: list[Need]) -> Plan:
    """Removes the tests that an unmet need names, or else all subjects that have this need."""
    blocking = {need for need in unmet if not need.only}
    able = [s for s in plan.subjects if blocking.isdisjoint(list_needs(table, s, plan.form))]
    rest = build_plan(table, able, plan.form)
    excluded = join_filters(need.only for need in unmet)
    if excluded and rest.tests:
        return replace(rest, tests=f"({rest.tests}) - ({excluded})")
    return rest


def can_pass_without(need: Need, rest: Plan) -> bool:
    """Tells whether a run outside CI can pass without the need. `rest` is all that can run."""
    return bool(need.only or (need.is_rare and rest.subjects))


def order_subjects(
    subjects: list[Subject],
    records: Mapping[str, Record],
    digests: Mapping[str, str],
    changes: list[list[str]],
    start: int,
) -> list[Subject]:
    """Returns CI's order: the linters, failed subjects, changed ones, and then the others.

    `changes` has the files of each change, newest first. `start` breaks ties, so that new machines
    without history do not all leave out the same subjects. See docs/design/110-test-tiers.md.
    """
    linters = [subject for subject in subjects if subject.name == LINTERS]
    others = [s for s in subjects if s.has_ordinary_form and s not in linters]
    start %= len(others)
    distances = measure_distances(others, changes)

    def rank(subject: Subject) -> tuple[float, ...]:
        record = records.get(subject.name, Record())
        is_unchanged = record.digest == digests[subject.name]
        age, rivals = distances.get(subject.name, (inf, inf))
        # Only the newest change goes before the oldest pass, so that no subject waits for ever.
        urgency = rivals if age == 0 and not is_unchanged else inf
        return not record.has_failed, is_unchanged, urgency, record.passed_at, age, rivals

    return linters + sorted(others[start:] + others[:start], key=rank)
