"""Tests of the runner's decisions. `ops/test` runs them."""

import os
import shutil
import subprocess
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

from changes import read_changes
from check_release import find_missing_long_runs
from check_table import find_unselected_folders, find_wrong_entries, find_wrong_filters
from choose import Form, Record, build_plan, can_pass_without, leave_out_unmet, order_subjects
from main import UsageError, describe_omissions, parse_arguments
from older_kernel import choose_variables
from paths import select_subjects
from table import parse_table, read_table

TABLE = parse_table("""
slow = "SLOW"
test_needs = ["root"]
test_paths = ["Cargo.lock"]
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

    def test_rare_need_fails_only_the_run_that_has_nothing_else(self):
        rare = replace(TABLE.needs["agents"], is_rare=True)
        table = replace(TABLE, needs=TABLE.needs | {"agents": rare})
        for subjects, can_pass in [([A, D], True), ([D], False)]:
            rest = leave_out_unmet(table, build_plan(table, subjects, Form.LONG), [rare])
            self.assertEqual(can_pass_without(rare, rest), can_pass)
            self.assertFalse(can_pass_without(TABLE.needs["agents"], rest))

    def test_guests_kubelets_and_the_interpreter_run_only_in_the_long_form(self):
        table = read_table()
        names = {"interpreter", "kernels", "kubernetes", "kvm", "probes", "shortcuts"}
        for form in Form:
            chosen = {subject.name for subject in build_plan(table, table.subjects, form).subjects}
            self.assertEqual(names & chosen, names if form is Form.LONG else set())
        self.assertFalse(names & {*order_real_subjects([["cluster-tests/guests/main.py", VM]])})

    def test_summary_names_all_that_did_not_run(self):
        self.assertIn("short lists of a b c:", describe_omissions(TABLE, plan_run())[0])
        subjects, long = describe_omissions(TABLE, plan_run("b"))
        self.assertIn("subjects a c:", subjects)
        self.assertIn(" d:", long)
        self.assertEqual(describe_omissions(TABLE, plan_run("--long")), [])


class Order(unittest.TestCase):
    def order(self, start=0, **records):
        digests = dict.fromkeys("abcd", "now")
        return list_names(order_subjects(TABLE.subjects, records, digests, [], start))

    def test_failed_come_before_changed_and_changed_before_old(self):
        old, changed = Record(False, 1, "now"), Record(False, 2, "then")
        self.assertEqual(self.order(a=old, b=changed, c=Record(True, 3, "now")), "c b a")

    def test_oldest_pass_comes_first(self):
        a, b, c = (Record(False, time, "now") for time in (3, 1, 2))
        self.assertEqual(self.order(a=a, b=b, c=c), "b c a")

    def test_commit_chooses_the_start_on_a_new_machine_without_history(self):
        self.assertEqual([self.order(n) for n in (0, 1, 5)], ["a b c", "b c a", "c a b"])


class OlderKernel(unittest.TestCase):
    def test_each_second_run_lacks_the_newer_shortcuts_and_the_probe_sets_take_turns(self):
        runs = [choose_variables(turn, lambda _: True) for turn in range(4)]
        self.assertEqual(runs[::2], [{}, {}])
        self.assertEqual([run["TIDEPOOL_PROBES"] for run in runs[1::2]], ["trampoline", "ext4"])
        self.assertIn("write-tracking", runs[1]["TIDEPOOL_WITHOUT_SHORTCUT"])

    def test_probe_set_that_the_machine_refuses_is_left_out(self):
        self.assertEqual(choose_variables(1, "ext4".__eq__)["TIDEPOOL_PROBES"], "ext4")
        self.assertEqual(list(choose_variables(1, lambda _: False)), ["TIDEPOOL_WITHOUT_SHORTCUT"])


VM = "scheduler/runtime/src/vm/qemu.rs"
SSH = "ops/ssh/src/lib.rs"
GATEWAY = "scheduler/e2b/src/lib.rs"


def order_real_subjects(changes, records=None, start=0):
    subjects = read_table().subjects
    digests = {subject.name: "now" for subject in subjects}
    return [s.name for s in order_subjects(subjects, records or {}, digests, changes, start)]


class Paths(unittest.TestCase):
    def test_code_selects_the_subject_that_tests_it(self):
        subjects = read_table().subjects
        for file, names in {
            "scheduler/host-base/src/agent/mod.rs": {"agents", "egress"},
            "scheduler/model-proxy/src/lib.rs": {"agents", "egress"},
            "scheduler/host/src/backup/mod.rs": {"clusters"},
            "scheduler/host-base/src/volumes/mod.rs": {"store"},
            "cluster-tests/tests/microvms.rs": {"microvms"},
            "Cargo.lock": {subject.name for subject in subjects if subject.tests},
        }.items():
            self.assertLessEqual(names, {*select_subjects(subjects, file)}, file)

    def test_path_matches_whole_names(self):
        subjects = [replace(A, paths=["x/host", "y/*/bench.py"])]
        files = ["x/host/a/b", "y/a/bench.py", "x/host-client/a", "x", "y/a/b/bench.py"]
        self.assertEqual([file for file in files if select_subjects(subjects, file)], files[:2])

    def test_file_of_many_subjects_hides_no_file_of_one(self):
        for start in range(30):
            self.assertEqual(order_real_subjects([["Cargo.lock", VM]], {}, start)[1], "microvms")

    def test_newest_change_goes_before_older_passes_but_after_failures(self):
        records = {name: Record(False, 9, "then") for name in order_real_subjects([])}
        records |= {"boot": Record(False, 1, "then"), "api": Record(True, 9, "now")}
        order = order_real_subjects([[GATEWAY], [SSH]], records)
        self.assertEqual(order[:5], ["checks", "api", "e2b", "boot", "access"])

    def test_subject_that_has_passed_with_the_newest_change_comes_last(self):
        self.assertEqual(
            order_real_subjects([[VM]], {"microvms": Record(False, 1, "now")})[-1], "microvms"
        )


class History(unittest.TestCase):
    """Orders the real table with an empty cache, by the commits of a real repository."""

    def setUp(self):
        self.scratch = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = self.scratch / "origin"
        self.root.mkdir()
        self.git("init", "--initial-branch=main")
        self.commit("README.md", "store/node/src/lib.rs", VM, SSH, GATEWAY)

    def git(self, *arguments):
        environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        argv = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments]
        subprocess.run(argv, cwd=self.root, env=environment, capture_output=True, check=True)

    def change(self, *files):
        for file in files:
            (self.root / file).parent.mkdir(parents=True, exist_ok=True)
            with (self.root / file).open("a") as text:
                text.write(f"{file}\n")

    def commit(self, *files):
        self.change(*files)
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=change")

    def clone(self, depth):
        clone = self.scratch / f"depth-{depth}"
        self.git("clone", f"--depth={depth}", self.root.as_uri(), str(clone))
        return clone

    def test_commit_to_the_runtime_of_microvms_runs_them_first_after_the_linters(self):
        self.commit(SSH)
        self.commit(VM)
        changes = read_changes(self.root)
        for start in range(30):
            self.assertEqual(order_real_subjects(changes, {}, start)[:2], ["checks", "microvms"])

    def test_all_subjects_of_a_push_come_before_the_others(self):
        for file in [SSH, *[GATEWAY] * 10, "LICENSE-MIT", "docs/ssh.md"]:
            self.commit(file)
        self.commit()
        order = order_real_subjects(read_changes(self.root))
        self.assertEqual(order[:4], ["checks", "manual", "e2b", "access"])

    def test_merge_counts_with_all_its_commits(self):
        self.git("switch", "--create", "side")
        self.commit(SSH)
        self.commit(VM)
        self.git("switch", "main")
        self.commit(GATEWAY)
        self.git("merge", "--no-edit", "side")
        self.assertEqual(read_changes(self.root), [[SSH, VM], [GATEWAY]])

    def test_moved_file_counts_at_both_places_and_uncommitted_work_is_newest(self):
        moved = "ops/mcp/ä b.rs"
        (self.root / "ops/mcp").mkdir()
        self.git("mv", SSH, moved)
        self.commit()
        self.change(VM, "proto/new.rs")
        self.assertEqual(read_changes(self.root), [[VM, "proto/new.rs"], [moved, SSH]])

    def test_oldest_commit_of_a_shallow_clone_changes_nothing(self):
        self.commit(SSH)
        self.commit(VM)
        self.assertEqual(read_changes(self.clone(2)), [[VM]])
        self.assertEqual(read_changes(self.clone(1)), [])

    def test_tree_without_history_has_no_changes_even_inside_a_repository(self):
        self.commit(VM)
        self.assertEqual(read_changes(self.root / "scheduler"), [])
        shutil.rmtree(self.root / ".git")
        self.assertEqual(read_changes(self.root), [])
        self.git("init")
        self.assertEqual(len(read_changes(self.root)), 1)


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

    def test_folder_of_the_product_needs_a_subject_that_ci_runs(self):
        subjects = [replace(A, paths=["x/a"]), replace(D, paths=["x/d", "cluster-tests/d"])]
        files = ["top", "x/a/src/f", "x/d/f", "x/e/f", "cluster-tests/d/f", "cluster-tests/e/f"]
        faults = find_unselected_folders(replace(TABLE, subjects=subjects), files)
        self.assertEqual([fault.split()[2] for fault in faults], ["cluster-tests/e", "x/d", "x/e"])

    def test_new_crate_selects_no_subject(self):
        (fault,) = find_unselected_folders(read_table(), ["scheduler/unheard-of/src/lib.rs"])
        self.assertIn("scheduler/unheard-of/src selects no subject", fault)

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

    def test_release_takes_a_written_reason_only_for_its_own_version(self):
        refused = ["no KVM", "0.9.0: no KVM", "0.10.0", "0.10.0: ", "0.10.0-rc.1: no KVM"]
        for waived in [*refused, "0.10.0: no KVM: none at all"]:
            table = replace(TABLE, subjects=[replace(D, long_passed="0.9.0", long_waived=waived)])
            faults = [*find_missing_long_runs(table, "0.10.0")]
            self.assertEqual(len(faults), waived in refused, waived)
            self.assertEqual([*find_wrong_entries(table)], [])


if __name__ == "__main__":
    unittest.main()
