"""Tests of the runner's decisions. `ops/test` runs them."""

import unittest
from dataclasses import replace

from check_release import find_missing_long_runs
from check_table import find_wrong_entries, find_wrong_filters
from choose import Form, Record, build_plan, leave_out_unmet, order_subjects
from main import UsageError, describe_omissions, parse_arguments
from table import parse_table, read_table

TABLE = parse_table("""
slow = "SLOW"
test_needs = ["root"]
[needs]
root = {}
history = {}
s3 = { only = "S3" }
agents = {}
[subjects]
a = { about = "", paths = [], part = "old", tests = "A", short = ["one"], needs = ["history"] }
b = { about = "", paths = [], part = "old", tests = "B", short = ["two"], needs = ["s3"] }
c = { about = "", paths = [], short_steps = { quick = "x" }, steps = { lint = "y" } }
d = { about = "", paths = [], long_steps = { replay = "z" }, long_needs = ["agents"] }
""")
A, B, C, D = TABLE.subjects


def plan_run(*arguments):
    form, subjects, _ = parse_arguments(TABLE, list(arguments))
    return build_plan(TABLE, subjects, form)


def list_names(items):
    return " ".join(item.name for item in items)


class Plans(unittest.TestCase):
    def test_plain_run_has_quick_tests_and_short_lists_and_no_need_of_a_whole_subject(self):
        plan = plan_run()
        self.assertEqual(plan.tests, "(default() - (SLOW)) | (test(=one)) | (test(=two))")
        self.assertEqual((list_names(plan.needs), [*plan.steps]), ("root", ["quick"]))

    def test_only_the_long_run_has_long_steps_and_their_needs(self):
        whole, long = plan_run("--all"), plan_run("--long")
        self.assertEqual((whole.tests, [*whole.steps]), ("(A) | (B)", ["quick", "lint"]))
        self.assertEqual(list_names(whole.needs), "root history s3")
        self.assertEqual([*long.steps], ["quick", "lint", "replay"])
        self.assertEqual(list_names(long.needs), "root history s3 agents")

    def test_name_of_a_part_chooses_its_subjects(self):
        self.assertEqual(plan_run("--long", "old").subjects, [A, B])
        self.assertEqual(plan_run("b").subjects, [B])

    def test_released_names_of_parts_stay(self):
        parts = "agents api chaos checks clients clusters demo fuzzers groups hostile microvms"
        for name in f"{parts} packages programs rest targets upgrades".split():
            self.assertEqual(parse_arguments(read_table(), ["--long", name])[0], Form.LONG)

    def test_wrong_arguments_are_refused_with_their_cause(self):
        causes = {"e": "no subject e", "d": "only a long form", "a b": "fits no", "-x": "fits no"}
        for line, cause in causes.items():
            with self.assertRaisesRegex(UsageError, cause):
                plan_run(*line.split())

    def test_unmet_need_leaves_out_its_tests_or_else_its_subjects(self):
        plan = leave_out_unmet(TABLE, plan_run("--all"), [TABLE.needs["history"]])
        self.assertEqual((plan.subjects, plan.tests), ([B, C], "(B)"))
        plan = leave_out_unmet(TABLE, plan_run("--all"), [TABLE.needs["s3"]])
        self.assertEqual((plan.subjects, plan.tests), ([A, B, C], "((A) | (B)) - ((S3))"))

    def test_summary_names_all_that_did_not_run(self):
        self.assertIn("short lists of a b c:", describe_omissions(TABLE, plan_run())[0])
        subjects, long = describe_omissions(TABLE, plan_run("b"))
        self.assertIn("subjects a c:", subjects)
        self.assertIn(" d:", long)
        self.assertEqual(describe_omissions(TABLE, plan_run("--long")), [])


class Order(unittest.TestCase):
    def order(self, start=0, **records):
        digests = dict.fromkeys("abcd", "now")
        return list_names(order_subjects(TABLE.subjects, records, digests, start))

    def test_failed_come_before_changed_and_changed_before_old(self):
        old, changed = Record(False, 1, "now"), Record(False, 2, "then")
        self.assertEqual(self.order(a=old, b=changed, c=Record(True, 3, "now")), "c b a")

    def test_oldest_pass_comes_first(self):
        a, b, c = (Record(False, time, "now") for time in (3, 1, 2))
        self.assertEqual(self.order(a=a, b=b, c=c), "b c a")

    def test_commit_chooses_the_start_on_a_new_machine(self):
        self.assertEqual([self.order(n) for n in (0, 1, 5)], ["a b c", "b c a", "c a b"])


class Lint(unittest.TestCase):
    ONE, TWO, THREE = ("bin", "one"), ("bin", "two"), ("bin", "three")

    def find_faults(self, tests, **matches):
        return "\n".join(find_wrong_filters(TABLE, dict.fromkeys(tests, False), matches))

    def test_sound_table_has_no_fault(self):
        self.assertEqual(self.find_faults([self.ONE, self.TWO], A={self.ONE}, B={self.TWO}), "")
        self.assertEqual([*find_wrong_entries(TABLE)], [])

    def test_each_test_needs_one_subject(self):
        tests = [self.ONE, self.TWO, self.THREE]
        faults = self.find_faults(tests, A={self.ONE}, B={self.ONE, self.TWO})
        self.assertIn("one has 2 subjects", faults)
        self.assertIn("three has 0 subjects", faults)

    def test_filter_and_short_list_need_their_tests(self):
        faults = self.find_faults([self.ONE], A={self.ONE}, B=set())
        self.assertIn("matches no test: B", faults)
        self.assertIn("b: two is not", faults)

    def test_empty_short_list_is_a_fault(self):
        table = replace(TABLE, subjects=[replace(A, short=[], long_passed="0.1.0")])
        (fault,) = find_wrong_entries(table)
        self.assertIn("a short list has", fault)

    def test_release_needs_a_long_run_of_each_subject_with_its_version(self):
        for passed, count in [("", 1), ("0.9.0", 1), ("0.10.0", 0)]:
            table = replace(TABLE, subjects=[replace(A, long_passed=passed)])
            faults = [*find_missing_long_runs(table, "0.10.0")]
            self.assertEqual(len(faults), count, passed)
            self.assertTrue(all("ops/test --long a" in fault for fault in faults))


if __name__ == "__main__":
    unittest.main()
