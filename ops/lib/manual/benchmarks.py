"""Writes results of a benchmark into the tables that name their fields.

These tables are in docs/benchmarks.md and docs/crab.md. A table is written whole or not at all, and
gets a line with its commit and its machine. The table of the README repeats the runs with huge
pages.
"""

import json
import os
import re
import runpy
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import crab
from markdown import ROOT, ManualError

RATIOS = runpy.run_path(str(ROOT / "cluster-tests/bench/checkpoint/figures.py"))["RATIOS"]

# The label, the figure and its field.
PLAIN_CELLS = 3
# Runs that differ in these options have tables of their own.
VARIANTS = ("without_shortcut", "huge_pages")
ORIGIN = re.compile(r"\*(One run|Medians of \d+ runs) of commit .*\*")


@dataclass(frozen=True)
class Table:
    command: list[str]
    """The last line with `ops/bench` above the table."""
    end: int
    """The number of the first line below it."""
    rows: dict[int, list[str]]
    """The cells of the rows that name a field, by the numbers of their lines."""


def format_number(number: float) -> str:
    return f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}"


def format_figure(field: str, result: dict[str, Any]) -> str:
    value = result[field]
    field = field.rpartition(".")[2]
    if isinstance(value, bool):
        return "yes" if value else "no"
    if field.endswith(("geomean_ratio", "max_ratio", "added_time_ratio")):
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


def split_row(line: str) -> list[str]:
    return line[2:-2].split(" | ") if line.startswith("| ") else []


def join_row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def list_tables(lines: list[str]) -> Iterator[Table]:
    command: list[str] = []
    rows: dict[int, list[str]] = {}
    for number, line in enumerate([*lines, ""]):
        cells = split_row(line)
        if line.startswith("ops/bench "):
            command = line.split()
        elif cells and re.fullmatch(r"`[\w.]+`(, `[\w.]+`)*", cells[-1]):
            rows[number] = cells
        elif rows and not line.startswith("|"):
            yield Table(command, number, rows)
            rows = {}


def is_same_variant(table: Table, result: dict[str, Any]) -> bool:
    """A table without `--huge-pages` takes any setting of the machine."""
    values = dict(zip(table.command, table.command[1:], strict=False))
    huge_pages = result.get("huge_pages")
    return values.get("--huge-pages", huge_pages) == huge_pages and (
        values.get("--without-shortcut", "") == (result.get("without_shortcut") or "")
    )


def find_measured_tables(lines: list[str], result: dict[str, Any]) -> list[Table]:
    """Benchmarks share names of fields, so this takes the one with the most rows in `result`."""
    tables: dict[str, list[Table]] = {}
    for table in list_tables(lines):
        is_whole = all(is_measured(cells, result) for cells in table.rows.values())
        if table.command and is_whole and is_same_variant(table, result):
            tables.setdefault(table.command[1], []).append(table)
    return max(tables.values(), key=lambda own: sum(len(one.rows) for one in own), default=[])


def describe_origin(runs: int) -> str:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True)[:8]
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    linux = ".".join(os.uname().release.split(".")[:2])
    machine = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else os.uname().machine})"
    method = "One run" if runs == 1 else f"Medians of {runs} runs"
    return f"*{method} of commit {commit}, on {machine} with Linux {linux}.*"


def write_origin(lines: list[str], end: int, origin: str) -> None:
    has_origin = end + 1 < len(lines) and ORIGIN.fullmatch(lines[end + 1])
    lines[end : end + 2 if has_origin else end] = ["", origin]


def write_tables(
    lines: list[str],
    tables: list[Table],
    result: dict[str, Any],
    origin: str,
    fill: Callable[[list[str], dict[str, Any]], list[str]] = fill_row,
) -> None:
    for table in reversed(tables):
        for number, cells in table.rows.items():
            lines[number] = join_row(fill(cells, result))
        write_origin(lines, table.end, origin)


def repeat_in_readme(rows: dict[str, list[str]], has_all_shortcuts: bool, origin: str) -> None:
    """Its columns are Tidepool, runc, and Tidepool with the shortcuts of Debian 12."""
    page = ROOT / "README.md"
    lines, end = page.read_text().splitlines(), 0
    for number, cells in enumerate(map(split_row, lines)):
        if cells and cells[0] in rows:
            _, ours, baseline, *_ = rows[cells[0]]
            if has_all_shortcuts:
                cells[1:3] = ours, baseline.partition(": ")[2]
            else:
                cells[3] = ours
            lines[number], end = join_row(cells), number + 1
    if end:
        write_origin(lines, end, origin)
        page.write_text("\n".join(lines) + "\n")


def read_results(output: str) -> list[dict[str, Any]]:
    try:
        results = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    except ValueError as error:
        raise ManualError(f"a result on stdin is no JSON: {error}") from error
    if not results:
        raise ManualError("stdin has no result; run the benchmark with --json")
    for result in results:
        require_defaults(result)
        if any(result.get(name) != results[0].get(name) for name in VARIANTS):
            raise ManualError("the runs differ in --without-shortcut or --huge-pages")
    return results


def flatten_result(result: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Names each field of a nested object by its path, such as `host_killed.tasks`."""
    fields: dict[str, Any] = {}
    for name, value in result.items():
        if isinstance(value, dict):
            fields |= flatten_result(value, f"{prefix}{name}.")
        else:
            fields[prefix + name] = value
    return fields


def take_medians(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Keeps the fields that all results have."""
    merged = {}
    for name, first in results[0].items():
        values: list[Any] = [result.get(name) for result in results]
        if all(type(value) in (int, float) for value in values):
            merged[name] = median(values)
        elif all(value == first for value in values):
            merged[name] = first
    return merged


def require_defaults(result: dict[str, Any]) -> None:
    # The inspector's `scale` is a list of results.
    if isinstance(result.get("scale"), int | float) and result["scale"] != 1:
        raise ManualError(f"this run has the scale {result['scale']}, and the page needs 1")
    if result.get("workspace_files_large", 50_000) != 50_000:
        raise ManualError("this run has --workspace-files, and the page needs the default")
    if result.get("network") is False or result.get("ray"):
        raise ManualError("this run has --no-network or --ray, and the tables need the default")
    if result.get("all_faults") is False:
        raise ManualError("this run has --faults, and the tables need the default")


def fill_in_crab_page(result: dict[str, Any], origin: str) -> None:
    page = ROOT / "docs/crab.md"
    lines = page.read_text().splitlines()
    try:
        write_tables(lines, [*list_tables(lines)], result, origin, crab.fill_row)
    except KeyError as field:
        raise ManualError(f"this run lacks {field}; the page needs the default options") from None
    page.write_text("\n".join(lines) + "\n")


def fill_in_figures(output: str) -> None:
    results = [flatten_result(result) for result in read_results(output)]
    result, origin = take_medians(results), describe_origin(len(results))
    if "crash_time_ratio" in result:
        fill_in_crab_page(result, origin)
        return
    page = ROOT / "docs/benchmarks.md"
    lines = page.read_text().splitlines()
    tables = find_measured_tables(lines, result)
    if not tables:
        raise ManualError("this result has the fields of no whole table in docs/benchmarks.md")
    write_tables(lines, tables, result, origin)
    page.write_text("\n".join(lines) + "\n")
    for table in tables:
        if "always" in table.command:
            rows = {cells[0]: fill_row(cells, result) for cells in table.rows.values()}
            repeat_in_readme(rows, not result.get("without_shortcut"), origin)
