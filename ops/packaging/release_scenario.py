"""Checks a host, and restores a process with its memory. `test-release` runs it."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from launcher import Daemon, isolate_network, read_log_end, remove_directory
from scenario_steps import restore_counting_server, run, run_shell


def use_host(work: Path, image: str) -> None:
    if subprocess.call(["tidepool-host", "--check", "--keep-disk", "0B"]) != 0:
        sys.exit("error: tidepool-host --check has failed, for the reasons above")
    daemon = Daemon(["tidepool-host", "--keep-disk", "0B"], work / "host.log")
    try:
        daemon.wait_until_ready(lambda: run_shell("tidepool image list").returncode == 0)
        run('tidepool image import debian "$1"', image)
        restore_counting_server()
    except SystemExit:
        print(read_log_end(daemon.log), file=sys.stderr)
        raise
    finally:
        # A sandbox would outlive its daemon.
        run_shell("tidepool sandbox rm --forget web")
        daemon.stop(limit_s=60)


def main() -> None:
    isolate_network()
    work = Path(tempfile.mkdtemp(prefix="tp-release-", dir="/var/tmp"))
    os.environ["TIDEPOOL_STATE_DIR"] = str(work / "state")
    os.environ["TIDEPOOL_SOCKET"] = str(work / "host.sock")
    try:
        use_host(work, sys.argv[1])
    finally:
        remove_directory(work)


if __name__ == "__main__":
    main()
