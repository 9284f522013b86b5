"""The options and the report of `month` and `ceilings`, whose parts each return named figures."""

import argparse
import json
from collections.abc import Callable, Mapping

from benches.machine import BenchError, say
from benches.options import choose_from, find_directory


def parse_size(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 on")
    return int(text)


def build_parser(
    bench: str, description: str | None, parts: list[str], sizes: Mapping[str, tuple[int, str]]
) -> argparse.ArgumentParser:
    """`sizes` has each option with its default and its meaning."""
    parser = argparse.ArgumentParser(
        f"ops/bench {bench}", description=description, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--binaries", type=find_directory, help="instead of the optimised build")
    parser.add_argument("--parts", type=choose_from(parts), default=parts, help="with commas")
    for name, (default, meaning) in sizes.items():
        parser.add_argument(name, type=parse_size, default=default, help=f"{meaning} [{default}]")
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    return parser


def report_parts(
    options: argparse.Namespace,
    run_part: Callable[[str], dict[str, float]],
    digits: int,
    shown_options: tuple[str, ...] = (),
) -> int:
    """Runs the chosen parts, also after a failed part. Returns the exit code."""
    figures: dict[str, float] = {}
    errors: dict[str, str] = {}
    for part in options.parts:
        say(f"part {part}")
        try:
            measured = run_part(part)
        except (BenchError, OSError) as error:
            say(f"error: {error}")
            errors[part] = str(error)
            continue
        for name, value in measured.items():
            figures[name] = round(value, digits)
            print(f"{name:32}{figures[name]}", flush=True)
    if options.json:
        shown = {name: getattr(options, name) for name in shown_options}
        print(json.dumps({**figures, **shown, "errors": errors}))
    return 1 if errors else 0
