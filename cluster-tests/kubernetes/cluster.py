"""A Kubernetes on this machine, and the commands of its users."""

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import launcher

HERE = Path(__file__).resolve().parent
# Far longer than any step. Ends a hang.
LIMIT_S = 400


class StepError(launcher.CliError):
    pass


class Cluster:
    def __init__(self, directory: Path, binaries: Path) -> None:
        self.directory, self.binaries = directory, binaries
        self.token = ""
        self.hosts = ",".join(f"192.168.77.{node}:7440" for node in (1, 2, 3))

    def control(self, action: str, node: int, *words: str, stdin: str = "") -> str:
        argv = [str(HERE / "machines"), str(self.directory), action, str(node), *words]
        try:
            done = subprocess.run(
                argv,
                cwd=self.directory,
                input=stdin,
                capture_output=True,
                text=True,
                timeout=LIMIT_S,
            )
        except subprocess.TimeoutExpired as error:
            raise StepError(error) from error
        if done.returncode != 0:
            raise StepError(f"{' '.join(argv[2:])[-150:]}: {(done.stdout + done.stderr)[-2000:]}")
        return done.stdout.strip()

    def kubectl(self, words: str, stdin: str = "") -> str:
        return self.control("run", 0, "kubectl", "-n", "tidepool", *words.split(), stdin=stdin)

    def list_pods(self, component: str, node: int) -> list[str]:
        chosen = f"-l app.kubernetes.io/component={component}"
        chosen += f" --field-selector spec.nodeName=node{node},status.phase=Running"
        return self.kubectl(f"get pods -o name {chosen}").split()

    def list_uids(self, objects: str) -> set[str]:
        return set(self.kubectl(f"get {objects} -o jsonpath={{.items[*].metadata.uid}}").split())

    def operate(self, words: str) -> Any:
        """Runs `tidepool` as an operator, on the node that no step takes away."""
        pod = " ".join(self.list_pods("host", 1))
        return json.loads(self.kubectl(f"exec {pod} -- tidepool --json {words}"))

    def use(self, words: str, *more: str, node: int = 0) -> str:
        """Runs `tidepool` with the token."""
        variables = [f"TIDEPOOL_TOKEN={self.token}", f"TIDEPOOL_HOSTS={self.hosts}"]
        return self.control(
            "run", node, *variables, f"{self.binaries}/tidepool", *words.split(), *more
        )

    def start(self) -> None:
        for node in range(3):
            self.control("start", node)
        for number in range(3):
            self.add_volume(f"volume-{number}", "", ["node1"])

    def add_volume(self, name: str, storage_class: str, nodes: list[str]) -> None:
        (self.directory / name).mkdir()
        term = {"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": storage_class,
            "local": {"path": str(self.directory / name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
        }
        self.create("PersistentVolume", name, spec)

    def create(self, kind: str, name: str, spec: object) -> None:
        document = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.kubectl("create -f -", json.dumps(document))

    def run_shell(self, node: int, script: str) -> str:
        return self.control("run", node, "bash", "-ec", script)

    def list_nodes(self) -> list[int]:
        return sorted(int(file.parent.name) for file in self.directory.glob("[1-9]/cgroups"))

    def show_logs(self) -> None:
        with suppress(StepError):
            print(self.kubectl("get pods -o wide"), file=sys.stderr)
        for log in sorted(self.directory.glob("*/log/pods/*/*/*.log")):
            print("---", log, *log.read_text().splitlines()[-25:], sep="\n", file=sys.stderr)

    def end(self) -> None:
        for running in sorted(self.directory.glob("?/cgroups"), reverse=True):
            self.control("kill", int(running.parent.name))
