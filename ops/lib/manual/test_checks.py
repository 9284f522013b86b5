"""Plants faults in small pages, so that a check which sees nothing does not pass for a good one."""

import tempfile
import unittest
from pathlib import Path

import crab
from benchmarks import find_measured_tables, flatten_result, take_medians, write_tables
from examples import find_missing_line, find_unchecked_commands, list_examples, put_outputs
from help_text import parse_help
from links import find_broken_links, find_unlisted_designs
from markdown import Page
from usage import find_wrong_usage, split_commands

# In two parts, or the check of this repository would look for that page.
GUIDE = "docs/" + "guide.md"
GUIDE_TEXT = "# A `first` step, again\n```\n# comment\n```\n## Twice\n## Twice"

TOP_HELP = "Usage: tidepool <COMMAND>\n\nCommands:\n  exec  Run\n\nOptions:\n      --json  Print\n"
EXEC_HELP = """Run

Usage: tidepool exec

Options:
  -w, --workdir <DIR>
          A directory, unlike
          --other

Examples:
  --none
"""


def list_link_faults(name, text):
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory).resolve()
        (root / "docs").mkdir()
        (root / GUIDE).write_text(GUIDE_TEXT)
        (root / name).write_text(text)
        return [fault.split(": ", 1)[1] for fault in find_broken_links(root, [name])]


def list_usage_faults(text):
    top = parse_help(["tidepool"], TOP_HELP)
    top.subcommands["exec"] = parse_help(["tidepool", "exec"], EXEC_HELP)
    return list(find_wrong_usage(Page(text), {"tidepool": top}))


class Links(unittest.TestCase):
    def test_links_to_headings_and_other_sites_pass(self):
        text = "# Me\n[a](guide.md#a-first-step-again) [b](guide.md#twice-1) [c](#me) [d](http://x)"
        self.assertEqual(list_link_faults(GUIDE.replace("guide", "page"), text), [])

    def test_missing_file_and_heading_are_named(self):
        faults = list_link_faults("page.md", f"[a](gone.md) [b]({GUIDE}#comment) `ops/gone`")
        expected = ["gone.md: no such file", f"{GUIDE}#comment: no such heading"]
        self.assertEqual(faults, [*expected, "ops/gone: no such file"])

    def test_page_in_a_comment_is_checked(self):
        faults = list_link_faults("main.rs", f"//! See `{GUIDE}#twice` and {GUIDE}#gone.")
        self.assertEqual(faults, [f"{GUIDE}#gone: no such heading"])

    def test_design_page_needs_a_link_and_its_own_number(self):
        with tempfile.TemporaryDirectory() as directory:
            designs = Path(directory) / "docs/design"
            designs.mkdir(parents=True)
            for name in ["README.md", "01-a.md", "01-b.md", "02-c.md"]:
                (designs / name).write_text("[a](01-a.md) [b](01-b.md)")
            faults = [fault.split(": ")[1] for fault in find_unlisted_designs(Path(directory))]
        self.assertEqual(faults, ["01-b.md has the number of 01-a.md", "the index lacks 02-c.md"])


class Examples(unittest.TestCase):
    def test_ids_sizes_times_and_further_lines_may_differ(self):
        shown = "web (e17f3b1e): 1 process, 1.7 MiB, 980 ms\n...\nat  2026-12-28T06:48:34Z"
        real = "note\nweb (abcdefab): 2 processes, 12 B, 1.1 s\nat 2027-01-02T03:04:05Z\n"
        self.assertIsNone(find_missing_line(shown, real))

    def test_other_word_order_or_count_of_lines_is_found(self):
        self.assertEqual(find_missing_line("web running", "web dead"), "web running")
        self.assertEqual(find_missing_line("one\ntwo", "two\none"), "two")
        self.assertEqual(find_missing_line("one\none", "one"), "one")
        self.assertEqual(find_missing_line("host-1", "host-2"), "host-1")

    def test_tokens_and_lines_that_vary_are_not_compared(self):
        shown, real = "tph1.Av...\nprobes ctime\nready", "tph1.Bx9\nprobes walk\nready"
        self.assertIsNone(find_missing_line(shown, real, "^probes"))
        self.assertEqual(find_missing_line(shown, real, "^ready"), "probes ctime")

    def test_command_is_run_or_has_a_reason_that_names_a_test(self):
        def count_faults(text):
            return len(list(find_unchecked_commands("page.md", text)))

        self.assertEqual(count_faults("```sh\nls\n```\n```toml\na = 1\n```"), 0)
        self.assertEqual(count_faults("```\nls\n```\n```bash\nls\n```"), 2)
        self.assertEqual(count_faults("<!-- not run: too hard -->\n```sh\nls\n```"), 1)
        self.assertEqual(count_faults("<!-- not run: see `ops/test` -->\n```sh\nls\n```"), 0)
        self.assertEqual(count_faults("<!-- set up: true -->\n```sh\nls\n```"), 1)
        self.assertEqual(count_faults("<!-- setup: true -->\n\n```sh\nls\n```"), 1)
        self.assertEqual(count_faults("<!-- page not run: no test can -->\n\n```\nls\n```"), 0)

    def test_output_is_replaced_or_put_right_below_its_commands(self):
        text = "```sh\na\n```\n```text\nold\n```\n```sh\nb\n```\nProse\n```text\nother\n```\n"
        first, second = list_examples(text)
        expected = text.replace("old", "A").replace("Prose", "```text\nB\n```\nProse")
        self.assertEqual(put_outputs(text, [(first, "A\n"), (second, "B")]), expected)


class Usage(unittest.TestCase):
    def test_values_and_commands_inside_are_no_options(self):
        page = "```\nA=1 tidepool --json exec web --workdir --odd -- ls --all  # --none\n```"
        self.assertEqual(list_usage_faults(page), [])

    def test_here_document_stays_with_its_command(self):
        command = "cat <<'END'\na: b\nEND"
        self.assertEqual(list(split_commands(f"{command}\ntrue\n")), [command, "true"])

    def test_unknown_command_and_option_are_named(self):
        page = "`tidepool exex web`\n```sh\ntrue; tidepool exec web --other 'a\nb'\n```"
        expected = ["`tidepool exec` has no option --other", "`tidepool` has no command exex"]
        self.assertEqual(list_usage_faults(page), expected)


class Figures(unittest.TestCase):
    def test_result_fills_only_the_rows_of_its_own_benchmark(self):
        page = (
            "ops/bench egress\n| twice | 0 | `doubled` |\n| silent | 0 | `unreported` |\n\n"
            "ops/bench failover\n| killed | 20 | `kills` |\n"
        )
        result = {"kills": 200, "doubled": 0, "unreported": 0}
        [table] = find_measured_tables(page.splitlines(), result)
        self.assertEqual([cells[0] for cells in table.rows.values()], ["twice", "silent"])

    def test_table_is_written_whole_for_its_own_options_and_names_its_origin_once(self):
        rows = ["| a | 0 | `a` |", "| b | 0 | `b` |"]
        lines = ["ops/bench x", *rows, "", "ops/bench x --without-shortcut y", *rows, "", "text"]
        self.assertEqual(find_measured_tables(lines, {"a": 1}), [])
        result = take_medians([{"a": a, "b": 2, "without_shortcut": "y"} for a in (9, 1, 3)])
        for origin in ("*One run of commit 1, on x.*", "*Medians of 3 runs of commit 2, on x.*"):
            write_tables(lines, find_measured_tables(lines, result), result, origin)
        self.assertEqual(lines[1:3], rows)
        self.assertEqual(lines[5:], ["| a | 3 | `a` |", "| b | 2 | `b` |", "", origin, "", "text"])

    def test_nested_field_has_the_unit_of_its_last_name(self):
        lines = ["ops/bench turns", "| a | 0 | `at_200_ms.added_time_ratio` |"]
        result = flatten_result({"at_200_ms": {"added_time_ratio": 1.0172}})
        write_tables(lines, find_measured_tables(lines, result), result, "origin")
        self.assertEqual(lines[1], "| a | 1.017 | `at_200_ms.added_time_ratio` |")

    def test_row_of_crab_keeps_the_papers_figure_and_gets_a_cell_for_each_density(self):
        runs = {n: {"x": {"correct": n - 1, "tasks": n, "time_ratio": 1.5}} for n in (12, 24, 36)}
        result = flatten_result({"densities": runs, "a_share": 0.995, "b_share": 0})
        row = crab.fill_row(["x", "3.78", "`densities.N.x`"], result)
        self.assertEqual(row[1:-1], ["3.78", *(f"{n - 1} of {n}; 1.500" for n in (12, 24, 36))])
        row = crab.fill_row(["x", "3.78", "old", "`a_share`, `b_share`"], result)
        self.assertEqual(row[1:-1], ["3.78", "99.5 %, 0 %"])


if __name__ == "__main__":
    unittest.main()
