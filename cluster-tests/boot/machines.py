"""Machines that boot systemd and cloud-init in namespaces, with an overlay for a disk."""

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from launcher import wait_until
from network import BRIDGE, SERVER, run
from texts import METADATA_PORT

HERE = Path(__file__).resolve().parent
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
NAMESPACES = ["--mount", "--pid", "--uts", "--ipc", "--cgroup"]
# Far longer than any command. Ends a hang.
HANG_S = 400
JOIN_CGROUPS = 'for group in $GROUPS_TO_JOIN; do echo $$ >"$group/cgroup.procs"; done; exec "$@"'


def list_hierarchies() -> list[Path]:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    return [Path(mount[1]) for mount in mounts if mount[2] in ("cgroup", "cgroup2")]


def make_cgroup(group: Path) -> None:
    group.mkdir()
    if (group.parent / "cgroup.controllers").exists():
        for name in (group.parent / "cgroup.controllers").read_text().split():
            if name in ("cpu", "memory", "pids"):
                (group.parent / "cgroup.subtree_control").write_text(f"+{name}")
    elif (group / "cpuset.cpus").exists():
        for name in ("cpuset.cpus", "cpuset.mems"):
            (group / name).write_text((group.parent / name).read_text())


def remove_cgroup(group: Path) -> bool:
    """Fails while the kernel still ends processes there."""
    with suppress(OSError):
        for directory, _, _ in os.walk(group, topdown=False):
            Path(directory).rmdir()
    return not group.exists()


class Machine:
    def __init__(self, work: Path, name: str, system: Path, shared: dict[Path, str]) -> None:
        """`shared` has the path inside for each directory that the machine can read."""
        self.name, self.address = name, ""
        self._directory = work / name
        self._enter = [str(system), *(f"{source}:{target}" for source, target in shared.items())]
        self._cgroups = [at / f"{work.name}-{name}" for at in list_hierarchies()]
        self._processes: list[subprocess.Popen[bytes]] = []
        for part in ("root", "disk/upper/etc", "disk/work"):
            (self._directory / part).mkdir(parents=True)
        run("cp", "-a", system / "var/lib", self._directory / "disk")
        (self._directory / "disk/upper/etc/resolv.conf").write_text(f"nameserver {SERVER}\n")

    def copy_disk(self, image: "Machine") -> None:
        run("rm", "-r", self._directory / "disk")
        run("cp", "-a", image._directory / "disk", self._directory)

    def boot(self, number: int, user_data: str = "") -> None:
        """Starts the machine at the address 192.0.2.`number`."""
        self.address, directory = f"192.0.2.{number}", self._directory
        seed = directory / "disk/lib/cloud/seed/nocloud"
        seed.mkdir(parents=True, exist_ok=True)
        (seed / "meta-data").write_text(f"instance-id: {self.name}\nlocal-hostname: {self.name}\n")
        (seed / "user-data").write_text(user_data)
        (directory / "notice").unlink(missing_ok=True)
        inside = self._connect(number)
        for group in self._cgroups:
            make_cgroup(group)
        init = ["unshare", *NAMESPACES, "--fork", "--kill-child", f"{HERE}/enter", *self._enter]
        cloud = [sys.executable, f"{HERE}/cloud.py", str(METADATA_PORT), "notice"]
        variables = os.environ | {"GROUPS_TO_JOIN": " ".join(map(str, self._cgroups))}
        with (directory / "log").open("w") as log:
            for command in (["sh", "-ec", JOIN_CGROUPS, "sh", *inside, *init], [*inside, *cloud]):
                self._processes.append(
                    subprocess.Popen(command, cwd=directory, env=variables, stdout=log, stderr=log)
                )
        wait_until(f"systemd runs on {self.name}", self._has_systemd)

    def _connect(self, number: int) -> list[str | Path]:
        """Makes the machine's network. Returns the start of a command that runs there."""
        network = self._directory / "net"
        network.touch()
        card = ["eth0", "address", f"02:00:00:00:00:{number:02x}"]
        peer = ["peer", "name", self.name, "netns", str(os.getpid())]
        run("unshare", f"--net={network}", "ip", "link", "add", *card, "type", "veth", *peer)
        run("ip", "link", "set", self.name, "up", "master", BRIDGE)
        inside: list[str | Path] = ["nsenter", f"--net={network}"]
        run(*inside, "ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run(*inside, "ip", "link", "set", link, "up")
        return inside

    def _find_init(self) -> str:
        parent = self._processes[0].pid
        return Path(f"/proc/{parent}/task/{parent}/children").read_text().strip()

    def _has_systemd(self) -> bool:
        if self._processes[0].poll() is not None:
            raise RuntimeError(
                f"{self.name} does not boot: {(self._directory / 'log').read_text()}"
            )
        return Path(f"/proc/{self._find_init() or 0}/root/run/systemd/private").exists()

    def try_script(self, script: str) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", "--all", "--target", self._find_init(), "env", "-i", PATH, "HOME=/root"]
        command = [*enter, "sh", "-ec", script]
        return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)

    def run(self, script: str) -> str:
        done = self.try_script(script)
        if done.returncode != 0:
            raise RuntimeError(f"{self.name}: {script}\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def ask(self, arguments: str) -> Any:
        return json.loads(self.run(f"tidepool --json {arguments}"))

    def wait_for_cloud_init(self) -> None:
        logs = "tail -30 /var/log/cloud-init-output.log; journalctl -n 30 --unit 'tidepool-*'"
        self.run(f"cloud-init status --wait || {{ {logs}; false; }}")

    def give_notice(self) -> None:
        end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 120))
        draft = self._directory / "draft"
        draft.write_text(json.dumps({"action": "terminate", "time": end}))
        draft.rename(self._directory / "notice")

    def is_on(self) -> bool:
        return bool(self._processes)

    def shut_down(self) -> None:
        self.try_script("systemctl poweroff")
        self._processes[0].wait(HANG_S)
        self.cut_power()

    def cut_power(self) -> None:
        if not self._processes:
            return
        run("ip", "link", "delete", self.name)
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()
        wait_until(f"{self.name} has no process", self._remove_cgroups)
        run("umount", self._directory / "net")

    def _remove_cgroups(self) -> bool:
        # Under version 1 of cgroups, a frozen process does not die.
        for group in self._cgroups:
            for directory, _, files in os.walk(group):
                if "freezer.state" in files:
                    Path(directory, "freezer.state").write_text("THAWED")
        return all([remove_cgroup(group) for group in self._cgroups])
