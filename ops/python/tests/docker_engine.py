"""Debian's Docker as a reference. It has its own namespaces and directories."""

import json
import os
import subprocess
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

PROGRAMS = Path(os.environ["TIDEPOOL_TEST_DOCKER"])
BASE = "tiny"
TOOLS = "cat chmod chown env find grep id ln ls md5sum mkdir mv readlink rm sh sort stat touch"
# Docker writes to fixed paths there. Without securityfs, it loads no profile into AppArmor.
START = """mount -t tmpfs none /run; mount -t tmpfs none /opt; mount -t tmpfs none "$0/data"
[ ! -d /sys/kernel/security ] || mount -t tmpfs none /sys/kernel/security
ip link set lo up; dockerd --config-file "$0/daemon.json" & read -r _"""


def pack_base(directory: Path) -> Path:
    root = directory / "root"
    for name in ["bin", "dev", "etc", "proc", "sys", "tmp", "srv/real", "home/ann"]:
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "via").symlink_to("srv/real")
    (root / "etc/passwd").write_text("root:x:0:0::/root:\nann:x:1001:1002::/home/ann:\n")
    (root / "etc/group").write_text("root:x:0:\nstaff:x:1002:\nwheel:x:10:ann\n")
    for name in TOOLS.split():
        (root / "bin" / name).symlink_to("busybox")
    with tarfile.open(directory / "base.tar", "w") as tar:
        tar.add(root, ".")
        tar.add(PROGRAMS / "busybox", "bin/busybox")
    return directory / "base.tar"


class Docker:
    def __init__(self, directory: Path) -> None:
        self.env = {
            "PATH": f"{PROGRAMS}:/usr/sbin:/usr/bin:/sbin:/bin",
            "DOCKER_HOST": f"unix://{directory}/socket",
            "DOCKER_CONFIG": str(directory),
            "HOME": str(directory),
        }
        (directory / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": [str(PROGRAMS)]}))
        transport = httpx.HTTPTransport(uds=f"{directory}/socket")
        self.api = httpx.Client(transport=transport, base_url="http://docker", timeout=120)

    def import_base(self, archive: Path) -> None:
        query = {"fromSrc": "-", "repo": BASE}
        self.api.post(
            "/images/create", params=query, content=archive.read_bytes()
        ).raise_for_status()

    def import_root(self, name: str, root: Path) -> None:
        script = 'tar -C "$0" -c . | docker import - "$1"'
        subprocess.check_output(["bash", "-o", "pipefail", "-c", script, root, name], env=self.env)

    def build(self, context: Path, options: list[str], files: Path) -> dict[str, Any] | str:
        """Writes the image's files to a tar. Returns its configuration, or the error."""
        command = ["docker-buildx", "build", "--network=none", "--tag=built", *options, context]
        outputs = ["--output=type=image", f"--output=type=tar,dest={files}"]
        done = subprocess.run(command + outputs, env=self.env, capture_output=True, text=True)
        if done.returncode != 0:
            return done.stderr
        return self.api.get("/images/built/json").json()["Config"]

    def run(self, program: str, *arguments: str | Path) -> str:
        """Runs the plugin `buildx` or `compose`, and returns its output."""
        command = [f"docker-{program}", *arguments]
        done = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@contextmanager
def run_docker(directory: Path) -> Iterator[Docker]:
    docker, cgroup = Docker(directory), f"tidepool-docker-{os.getpid()}"
    config = {
        "hosts": [docker.env["DOCKER_HOST"]],
        "data-root": f"{directory}/data",
        "storage-driver": "overlay2",
        "features": {"containerd-snapshotter": False},
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        "cgroup-parent": f"/{cgroup}",
        # Each project gets its own bridges. Nothing is routed, so no firewall is needed.
        "bridge": "none",
        **dict.fromkeys(["iptables", "ip6tables", "ip-forward"], False),
    }
    (directory / "data").mkdir()
    (directory / "daemon.json").write_text(json.dumps(config))
    namespaces = ["unshare", "--net", "--ipc", "--uts", "--pid", "--fork", "--mount-proc"]
    command, log = [*namespaces, "sh", "-ec", START, directory], directory / "log"
    try:
        # The end of its input ends the first process of the namespace, and with it all others.
        with (
            log.open("w") as out,
            subprocess.Popen(
                command, env=docker.env, stdin=subprocess.PIPE, stdout=out, stderr=out
            ),
        ):
            deadline = time.monotonic() + 120
            while "API listen on" not in log.read_text():
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
            yield docker
    finally:
        for pattern in [f"{cgroup}/**", f"*/{cgroup}/**"]:
            for path in sorted(Path("/sys/fs/cgroup").glob(pattern), reverse=True):
                with suppress(OSError):
                    path.rmdir()
