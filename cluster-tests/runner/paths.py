"""Decides which subjects a file selects, by their `paths`. Nothing here reads a file."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from table import Subject


class Distance(NamedTuple):
    """How far a subject is from the newest change that selects it."""

    # The number of newer changes that select any subject.
    age: int
    # The number of subjects whose paths lead at least as close to the changed file.
    rivals: int


def is_covered(file: str, pattern: str) -> bool:
    """Tells whether the pattern names the file, or a folder above it."""
    names, wanted = file.split("/"), pattern.split("/")
    return len(wanted) <= len(names) and all(map(fnmatchcase, names, wanted))


def select_subjects(subjects: Iterable[Subject], file: str) -> dict[str, int]:
    """Returns the names of the file's subjects, each with the length of its closest path."""
    selected = {}
    for subject in subjects:
        if lengths := [len(p.partition("*")[0]) for p in subject.paths if is_covered(file, p)]:
            selected[subject.name] = max(lengths)
    return selected


def measure_distances(subjects: list[Subject], changes: Iterable[list[str]]) -> dict[str, Distance]:
    """`changes` has the files of each change, newest first. Unselected subjects get no entry."""
    distances: dict[str, Distance] = {}
    age = 0
    for files in changes:
        selections = [select_subjects(subjects, file) for file in files]
        for lengths in selections:
            for name, length in lengths.items():
                distance = Distance(age, sum(other >= length for other in lengths.values()))
                distances[name] = min(distance, distances.get(name, distance))
        age += any(selections)
        if len(distances) == len(subjects):
            break
    return distances
