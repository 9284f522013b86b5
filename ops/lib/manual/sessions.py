"""Runs the commands of the README and of the first chapters, as they stand there."""

from contextlib import ExitStack
from pathlib import Path

from machines import Machine, isolate_network, start_machine, wait_until
from markdown import ROOT, ManualError, Page
from usage import split_commands

ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
ASK_SERVER = "tidepool exec web -- bash -c 'cat </dev/tcp/127.0.0.1/8000'  # prints: request 2"


def read_script(page: str, heading: str | None = None) -> str:
    """Returns the blocks below a heading, or else all that are marked as `sh`."""
    blocks = Page((ROOT / page).read_text()).blocks
    chosen = [b.text for b in blocks if (b.heading == heading if heading else b.language == "sh")]
    if not chosen:
        raise ManualError(f"{page} has no commands to run below {heading or 'its title'!r}")
    return "".join(chosen)


def run_script(machine: Machine, script: str) -> str:
    """Returns the output of the last command."""
    return [machine.run(command) for command in split_commands(script) if command][-1]


def run_sessions(binaries: Path, rootfs: Path) -> None:
    isolate_network(ADDRESSES)
    with start_machine(binaries) as machine:
        try:
            # In place of the reader's debootstrap.
            (machine.home / "debian").symlink_to(rootfs)
            run_script(machine, read_script("README.md", "A first session"))
            machine.remove_sandboxes()
            run_script(machine, read_script("docs/first-steps.md"))
            run_script(machine, read_script("docs/teams.md"))
            # The chapter on retention needs a history.
            machine.run("tidepool sandbox create web debian")
            run_script(machine, read_script("docs/first-steps.md", "Start a server"))
            run_script(machine, read_script("docs/retention.md"))
            run_script(machine, read_script("docs/backup.md"))
        finally:
            machine.remove_sandboxes()
        recover_backup(binaries, machine.home)
        found_cluster(binaries, machine)


def recover_backup(binaries: Path, old_home: Path) -> None:
    with start_machine(binaries) as machine:
        try:
            for name in ["backups", "tidepool-key.json", "passphrase"]:
                (machine.home / name).symlink_to(old_home / name)
            run_script(machine, read_script("docs/backup.md", "Restore a cluster"))
            machine.run(ASK_SERVER)
        finally:
            machine.remove_sandboxes()


def found_cluster(binaries: Path, first: Machine) -> None:
    founding, joining = read_script("README.md", "Three machines").split("\n\n")
    token = run_script(first, founding).strip()
    with ExitStack() as stack:
        for address in ADDRESSES[1:]:
            other = stack.enter_context(start_machine(binaries))
            run_script(other, joining.replace(ADDRESSES[1], address).replace("TOKEN", token))
        wait_until("all have joined", lambda: "each on 3 nodes" in first.run("tidepool status"))
