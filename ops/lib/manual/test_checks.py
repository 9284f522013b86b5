"""Plants faults in small pages, so that a check which sees nothing does not pass for a good one."""

import tempfile
import unittest
from pathlib import Path

from benchmarks import find_measured_rows
from help_text import parse_help
from links import find_broken_links
from markdown import Page
from usage import find_wrong_usage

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


class Usage(unittest.TestCase):
    def test_values_and_commands_inside_are_no_options(self):
        page = "```\nA=1 tidepool --json exec web --workdir --odd -- ls --all  # --none\n```"
        self.assertEqual(list_usage_faults(page), [])

    def test_unknown_command_and_option_are_named(self):
        page = "`tidepool exex web`\n```sh\ntrue; tidepool exec web --other 'a\nb'\n```"
        expected = ["`tidepool exec` has no option --other", "`tidepool` has no command exex"]
        self.assertEqual(list_usage_faults(page), expected)


class Figures(unittest.TestCase):
    def test_result_fills_only_the_rows_of_its_own_benchmark(self):
        page = (
            "ops/bench egress\n| twice | 0 | `doubled` |\n| silent | 0 | `unreported` |\n"
            "ops/bench failover\n| killed | 20 | `kills` |\n"
        )
        rows = find_measured_rows(page, {"kills": 200, "doubled": 0, "unreported": 0})
        self.assertEqual([cells[0] for cells in rows], ["twice", "silent"])


if __name__ == "__main__":
    unittest.main()
