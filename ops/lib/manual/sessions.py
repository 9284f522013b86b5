"""Runs the commands of the chapters as they stand there, and compares the output that they show."""

import re
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from examples import Example, find_missing_line, list_chapters, list_examples, put_outputs
from launcher import wait_until
from machines import Machine, start_machine
from markdown import ROOT, Block, ManualError
from outside import ALLOWED, Outside, run_script
from usage import split_commands

FIRST_HOST = "host-1"
ADDRESSES = {f"host-{number}": f"10.0.0.{number}" for number in range(1, 7)}
ADDRESSES |= {f"store-{number}": f"10.0.1.{number}" for number in range(1, 4)}
# These pages run first, and import the image that all others find.
IMPORTING = ["README.md"]
# These chapters run last. Each goes on with the cluster that the one before has left.
CLUSTERED = ["docs/cluster.md", "docs/growth.md", "docs/disaster.md"]
# Words that the reader replaces with a part of an earlier command's output.
PLACEHOLDERS = {
    "JOIN_TOKEN": re.compile(r"^(tp[hj]1\.\S+)$", re.MULTILINE),
    "CODE": re.compile(r"--confirm (\w+)"),
}


class Session:
    """The machines of the reader. Each starts when a chapter first names it."""

    def __init__(self, binaries: Path, stack: ExitStack) -> None:
        self.binaries = binaries
        self.stack = stack
        self.machines: dict[str, Machine] = {}
        self.values: dict[str, str] = {}

    def find_machine(self, name: str) -> Machine:
        if name not in self.machines:
            machine = self.stack.enter_context(start_machine(self.binaries, name=name))
            # One home directory saves the chapters the copying of files between machines.
            machine.home = self.machines.get(FIRST_HOST, machine).home
            self.machines[name] = machine
        return self.machines[name]

    def run_command(self, machine: Machine, command: str) -> str:
        for word, value in self.values.items():
            command = re.sub(rf"\b{word}\b", value, command)
        output = machine.run(command)
        for word, pattern in PLACEHOLDERS.items():
            if found := pattern.search(output):
                self.values[word] = found[1]
        return output

    def run_notes(self, block: Block) -> list[str]:
        """Does what the notes above a block say. Returns the hosts that run the block."""
        names = [FIRST_HOST]
        for kind, text in block.notes:
            if kind == "on":
                names = text.split()
            elif kind == "setup":
                self.run_command(self.find_machine(names[0]), text)
            elif kind == "wait":
                wait_for_command(self.find_machine(names[0]), text)
        return names

    def run_block(self, block: Block) -> str:
        """Returns the output on the block's first host."""
        names = self.run_notes(block)
        outputs = []
        for name in names:
            script = block.text
            if name != names[0]:
                script = script.replace(ADDRESSES[names[0]], ADDRESSES[name])
            commands = filter(None, split_commands(script))
            outputs.append("".join(self.run_command(self.find_machine(name), c) for c in commands))
        return outputs[0]

    def clean_up(self, keeps_cluster: bool) -> None:
        """Removes what would change the output of the next chapter, or outlive the daemons."""
        for name, machine in self.machines.items():
            machine.shell = machine.variables
            if name == FIRST_HOST or (name.startswith("host-") and machine.daemon):
                machine.remove_sandboxes()
            if name != FIRST_HOST and not keeps_cluster:
                machine.stop()
        self.machines[FIRST_HOST].try_command("tidepool retention set --clear")


def wait_for_command(machine: Machine, command: str) -> None:
    wait_until(f"`{command}` succeeds", lambda: machine.try_command(command)[0] == 0)


def describe_difference(example: Example, real: str) -> str | None:
    if not example.output:
        return "the page does not show the output" if real.strip() else None
    line = find_missing_line(example.output.text, real, example.commands.find_note("varies"))
    return f"the output lacks the line {line!r}" if line else None


def run_chapter(session: Session, name: str, updates: bool) -> list[str]:
    """Returns the faults. A command that fails ends the chapter."""
    text = (ROOT / name).read_text()
    faults, outputs = [], []
    for example in list_examples(text):
        place = f"{name}:{example.commands.start + 1}"
        try:
            real = session.run_block(example.commands)
        except (ManualError, OSError) as error:
            faults.append(f"{place}: {error}")
            break
        difference = describe_difference(example, real)
        if difference and updates:
            outputs.append((example, real))
        elif difference:
            faults.append(f"{place}: {difference}; see `ops/manual outputs {name}`:\n{real}")
    if outputs:
        (ROOT / name).write_text(put_outputs(text, outputs))
    return faults


def order_chapters(wanted: list[str]) -> list[str]:
    runnable = [name for name in list_chapters() if list_examples((ROOT / name).read_text())]
    if unknown := set(wanted) - set(runnable):
        raise ManualError(f"no commands to run in {', '.join(sorted(unknown))}")
    chosen = wanted or runnable
    last = max((CLUSTERED.index(name) for name in chosen if name in CLUSTERED), default=-1)
    others = [name for name in chosen if name not in IMPORTING + CLUSTERED]
    return [name for name in IMPORTING if name in chosen] + others + CLUSTERED[: last + 1]


def enter_own_network(directory: Path) -> None:
    """The network has the machines' addresses, and a web server as its only outside."""
    Outside(directory).names["api.example.com"] = ALLOWED
    for address in ADDRESSES.values():
        run_script(f"ip address add {address} dev lo")


def run_sessions(binaries: Path, rootfs: Path, wanted: list[str], updates: bool) -> list[str]:
    """Returns the faults. With `updates`, other output is no fault, and goes into the chapter."""
    chapters = order_chapters(wanted)
    faults = []
    with ExitStack() as stack:
        enter_own_network(Path(stack.enter_context(TemporaryDirectory())))
        session = Session(binaries, stack)
        first = session.find_machine(FIRST_HOST)
        # In place of the root file system that the reader has made, which is larger.
        (first.home / "debian").symlink_to(rootfs)
        for name in chapters:
            began = time.monotonic()
            if name not in IMPORTING and first.try_command("tidepool image show debian")[0]:
                first.run("tidepool image import debian ./debian")
            try:
                faults += run_chapter(session, name, updates)
            finally:
                session.clean_up(keeps_cluster=name in CLUSTERED)
            print(f"{name}: {time.monotonic() - began:.1f} s", file=sys.stderr)
    return faults
