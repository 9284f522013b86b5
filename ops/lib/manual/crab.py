"""Fills the rows of docs/crab.md. A row has a label, the paper's figure, ours, and their fields."""

import re
from typing import Any

# The columns of a row whose field has the placeholder N.
DENSITIES = (12, 24, 36)


def format_figure(field: str, result: dict[str, Any]) -> str:
    if f"{field}.tasks" in result:
        correct, tasks, ratio = (result[f"{field}.{n}"] for n in ("correct", "tasks", "time_ratio"))
        return f"{correct:g} of {tasks:g}; {ratio:.3f}"
    # Enough digits that a single wrong task does not round to 100 %.
    return f"{100 * result[field]:.3g} %" if field.endswith("_share") else f"{result[field]:.3f}"


def fill_row(cells: list[str], result: dict[str, Any]) -> list[str]:
    fields = re.findall(r"`([\w.]+)`", cells[-1])
    if ".N." in fields[0]:
        figures = [format_figure(fields[0].replace(".N.", f".{n}."), result) for n in DENSITIES]
    else:
        figures = [", ".join(format_figure(field, result) for field in fields)]
    return [*cells[:2], *figures, cells[-1]]
