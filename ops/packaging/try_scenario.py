"""A new user's way through `ops/try` and back. `test-try` runs it in the checkout."""

import os
import shlex
import sys
from pathlib import Path

from scenario_steps import expect, expect_refusal, run, run_first_session, run_shell

STATE = Path("/var/lib/tidepool")
CONFIG = Path("/etc/tidepool/host.toml")
REMOVE = "ops/try --remove"
STOP_DAEMON = "start-stop-daemon --stop --retry 300 --pidfile /run/tidepool-try.pid"


def refuse_other_state(install: str) -> None:
    STATE.mkdir()
    (STATE / "domain.key").write_text("a key")
    for command in [install, REMOVE]:
        expect_refusal(command, "has not made the state")
    expect("another state is kept", run(f"cat {STATE}/*"), "a key")
    run(f"rm -r {STATE}")


def use_trial(install: str) -> None:
    run(install)
    run_first_session("after ops/try")
    run("tidepool run -d --name kept debian sleep infinity")
    run(install)
    expect("a second run keeps processes", run("tidepool exec kept -- pgrep -cx sleep"), "1")
    run_first_session("a second time")

    default = CONFIG.read_text()
    try:
        CONFIG.write_text('listen = "127.0.0.1:7440"\n')
        expect_refusal(REMOVE, "more than a trial")
    finally:
        CONFIG.write_text(default)


def remove_trial() -> None:
    """The removal finds a sandbox without a daemon, and a variable that names another host."""
    sandbox_id = run("tidepool ps --quiet")
    find_cgroups = f"find /sys/fs/cgroup -name '*{sandbox_id}*' 2>/dev/null || true"
    expect("the sandbox has cgroups", run(find_cgroups) != "", True)
    run(STOP_DAEMON)
    messages = run(f"TIDEPOOL_SOCKET=/run/another.sock {REMOVE} 2>&1")
    expect("the removal reports no error", "error" in messages, False)
    expect("no cgroup of the sandbox is left", run(find_cgroups), "")
    expect("no mount is left", str(STATE) in Path("/proc/self/mounts").read_text(), False)
    paths = [STATE, CONFIG.parent, Path("/usr/bin/tidepool")]
    expect("no file is left", [path for path in paths if path.exists()], [])
    expect("a removal can be repeated", run(f"{REMOVE} 2>&1"), "no trial is installed")


def replace_trial(install: str, package: str) -> None:
    run(install)
    run(STOP_DAEMON)
    run('ops/install "$1"', package)
    for command in [install, REMOVE]:
        expect_refusal(command, "has not installed the package")
    run("dpkg --purge tidepool")
    expect_refusal(REMOVE, "has outlived the trial's package")
    expect("a regular package's state is kept", (STATE / "domain.key").exists(), True)


def main() -> None:
    binaries, package = sys.argv[1:]
    for name in ["HOSTS", "SOCKET", "TEAM", "TOKEN"]:
        os.environ.pop(f"TIDEPOOL_{name}", None)
    install = shlex.join(["ops/try", "--binaries", binaries])
    refuse_other_state(install)
    try:
        use_trial(install)
        remove_trial()
        replace_trial(install, package)
    finally:
        run_shell(REMOVE)


if __name__ == "__main__":
    main()
