"""Carries out plans: their needs, the build, their steps and their tests."""

import os
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from choose import Form, Plan, Record, can_pass_without, leave_out_unmet, list_needs
from needs import find_unmet, install_needs
from older_kernel import choose_variables
from records import digest_paths, read_records, write_record
from report import Report, say
from shell import has_succeeded, read_output
from table import Need, Table

NEXTEST_OPTIONS = {
    Form.SHORT: ["--profile=unprivileged", "--ignore-default-filter", "--status-level=pass"],
    Form.WHOLE: [],
    Form.LONG: ["--profile=long", "--run-ignored=all"],
}
# Processes and mounts may need a moment to go.
FIND_LEFTOVERS = """for _ in {1..10}; do
    left="$(comm -13 <(sort -u <<<"$1") <(ops/lib/leftovers | sort -u))"
    [ -n "$left" ] || exit 0
    sleep 1
done
die "the tests left this behind:"$'\\n'"$left"
"""


def allows_probes(name: str) -> bool:
    return has_succeeded(f'"$CARGO_TARGET_DIR/debug/tidepool-host" --check --probes {name}')


def build_test_command() -> str:
    """Returns the command that runs the tests, with the variables of `TIDEPOOL_TEST_TURN`."""
    turn = int(os.environ.get("TIDEPOOL_TEST_TURN", "0"))
    variables = [f"{name}={value}" for name, value in choose_variables(turn, allows_probes).items()]
    if variables:
        say(f"with TIDEPOOL_TEST_TURN={turn}, the daemons get {' '.join(variables)}")
    return f'{shlex.join(["env", *variables])} cluster-tests/runner/run-tests "$@"'


class Run:
    def __init__(self, table: Table, scratch: Path, *, is_ci: bool) -> None:
        self.report = Report(scratch)
        self._table = table
        self._is_ci = is_ci
        self._cpu_times = scratch / "cpu-times"
        self._leftovers = read_output("ops/lib/leftovers")
        self._is_built = False
        os.environ["TIDEPOOL_TEST_SCRATCH_DIR"] = str(scratch)
        # Other tests keep each sandbox from its CPUs, and delay it.
        os.environ["TIDEPOOL_MASK_CPU_WAIT"] = "100"
        os.environ["TIDEPOOL_MASK_LOST_TIME"] = "0s"
        os.environ["TIDEPOOL_TEST_CPU_TIMES"] = str(self._cpu_times)

    def prepare(self, plan: Plan) -> Plan | None:
        """Builds, and meets the needs. Returns what can run, or `None` after a failed build."""
        unmet = find_unmet(plan.needs)
        self._note_unmet(plan, unmet, has_failed=False)
        able = leave_out_unmet(self._table, plan, unmet)
        if not able.subjects:
            return able
        if not self._is_built and not self.report.run_step("setup", "ops/setup"):
            return None
        wanted = [need for need in able.needs if need not in unmet]
        # Downloads run beside the compiler.
        with ThreadPoolExecutor(1) as pool:
            fetching = pool.submit(install_needs, [need for need in wanted if not need.compiles])
            self._is_built = self._is_built or self.report.run_step("build", "ops/lib/build tests")
            failed = fetching.result()
        if not self._is_built:
            return None
        for need in wanted:
            if need.compiles and not self.report.run_step(need.name, need.install):
                failed.append(need)
        self._note_unmet(able, failed, has_failed=True)
        return leave_out_unmet(self._table, plan, unmet + failed)

    def _note_unmet(self, plan: Plan, unmet: list[Need], *, has_failed: bool) -> None:
        rest = leave_out_unmet(self._table, plan, unmet)
        for need in unmet:
            users = [s.name for s in plan.subjects if need in list_needs(self._table, s, plan.form)]
            missed = f"the tests {need.only}" if need.only else ", ".join(users)
            reason = "its installation has failed" if has_failed else need.lack
            self.report.note_omission(
                f"{missed}: the need {need.name} is unmet, because {reason}",
                is_failure=has_failed or self._is_ci or not can_pass_without(need, rest),
            )

    def carry_out(self, plan: Plan, label: str) -> bool:
        """Goes on after a failure, so that one run shows all failures."""
        digests = {subject.name: digest_paths(subject) for subject in plan.subjects}
        results = {name: self.report.run_step(name, step) for name, step in plan.steps.items()}
        tests_passed = not plan.tests or self.report.run_step(
            f"tests{label}",
            build_test_command(),
            f"--filterset={plan.tests}",
            *NEXTEST_OPTIONS[plan.form],
        )
        for subject in plan.subjects if plan.form is not Form.SHORT else []:
            steps = subject.short_steps | subject.steps | subject.long_steps
            has_passed = all(results.get(name, True) for name in steps)
            # One run of nextest has one result, so its failure counts against all its subjects.
            has_passed &= tests_passed or not subject.tests
            record = replace(read_records().get(subject.name, Record()), has_failed=not has_passed)
            if has_passed:
                record = replace(record, passed_at=time.time(), digest=digests[subject.name])
            write_record(subject.name, record)
        return tests_passed and all(results.values())

    def finish(self, times_file: str) -> int:
        self.report.run_step("nothing left", FIND_LEFTOVERS, self._leftovers)
        target = Path(os.environ["CARGO_TARGET_DIR"], times_file)
        self.report.write_test_times(self._cpu_times, target)
        return self.report.finish()
