"""Writes the result of a benchmark into the rows of docs/benchmarks.md that name its fields.

A row of the README that has the same first cell gets the same figures.
"""

import json
import runpy
from pathlib import Path
from typing import Any

from markdown import ROOT, ManualError

RATIOS = runpy.run_path(str(ROOT / "cluster-tests/bench/checkpoint/figures.py"))["RATIOS"]

# The label, the figure and its field.
PLAIN_CELLS = 3
# The README's further column is from a run without some shortcuts.
README_COLUMNS = 3


def format_number(number: float) -> str:
    return f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}"


def format_figure(field: str, result: dict[str, Any]) -> str:
    value = result[field]
    if isinstance(value, bool):
        return "yes" if value else "no"
    if field.endswith(("geomean_ratio", "max_ratio")):
        return f"{value:.3f}"
    if "_ms" in field:
        return f"{format_number(value / 1000)} s" if value >= 1000 else f"{format_number(value)} ms"
    if field.endswith("_bytes"):
        return f"{format_number(value / 1e6)} MB"
    return format_number(value) + " MB/s" * field.endswith("_mb_per_s")


def fill_row(cells: list[str], result: dict[str, Any]) -> list[str]:
    label, field = cells[0], cells[-1].strip("`")
    if len(cells) == PLAIN_CELLS:
        return [label, format_figure(field, result), cells[-1]]
    ours, baseline = RATIOS[field]
    name = cells[2].partition(":")[0]
    figures = [format_figure(ours, result), f"{name}: {format_figure(baseline, result)}"]
    return [label, *figures, format_figure(field, result), cells[-1]]


def is_measured(cells: list[str], result: dict[str, Any]) -> bool:
    field = cells[-1].strip("`")
    has_baseline = field in RATIOS and RATIOS[field][1] in result
    return result.get(field) is not None and has_baseline == (len(cells) > PLAIN_CELLS)


def find_measured_rows(page: str, result: dict[str, Any]) -> list[list[str]]:
    """Benchmarks share names of fields, so this takes the one with the most rows in `result`."""
    rows: dict[str, list[list[str]]] = {}
    benchmark = ""
    for line, cells in split_rows(page):
        if line.startswith("ops/bench "):
            benchmark = line.split()[1]
        elif cells and is_measured(cells, result):
            rows.setdefault(benchmark, []).append(cells)
    return max(rows.values(), key=len, default=[])


def split_rows(page: str) -> list[tuple[str, list[str]]]:
    """Returns each line with its cells. A line outside of tables has none."""
    lines = page.splitlines()
    return [(line, line[2:-2].split(" | ") if line.startswith("| ") else []) for line in lines]


def replace_rows(page: Path, new: dict[str, list[str]], columns: int | None = None) -> None:
    """Leaves the last cell of a new row out, and all cells after so many columns."""
    lines = []
    for line, cells in split_rows(page.read_text()):
        # A row of two cells explains a figure, and has none.
        if len(cells) > 2 and cells[0] in new:
            figures = new[cells[0]][:-1][: columns or len(cells)]
            line = f"| {' | '.join(figures + cells[len(figures) :])} |"
        lines.append(line)
    page.write_text("\n".join(lines) + "\n")


def fill_in_figures(output: str) -> None:
    try:
        result = json.loads(output.strip().rpartition("\n")[2])
    except ValueError as error:
        raise ManualError(f"the last line of stdin is no JSON: {error}") from error
    # The inspector's `scale` is a list of results.
    if isinstance(result.get("scale"), int | float) and result["scale"] != 1:
        raise ManualError(f"this run has the scale {result['scale']}, and the page needs 1")
    if result.get("workspace_files_large", 50_000) != 50_000:
        raise ManualError("this run has --workspace-files, and the page needs the default")
    if result.get("network") is False or result.get("ray"):
        raise ManualError("this run has --no-network or --ray, and the tables need the default")
    if result.get("all_faults") is False:
        raise ManualError("this run has --faults, and the tables need the default")
    if result.get("without_shortcut"):
        raise ManualError("this run has --without-shortcut, and the tables need the default")
    page = ROOT / "docs/benchmarks.md"
    measured = find_measured_rows(page.read_text(), result)
    if not measured:
        raise ManualError("docs/benchmarks.md has no row for any field of this result")
    rows = {cells[0]: fill_row(cells, result) for cells in measured}
    replace_rows(page, rows)
    replace_rows(ROOT / "README.md", rows, README_COLUMNS)
