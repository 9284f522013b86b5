"""The events that a cluster has to outlive. The first node has the store, the others the faults."""

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from cluster import HERE, Cluster, StepError
from launcher import wait_until
from load import Agent

MANUAL = HERE.parents[1] / "docs/kubernetes.md"
# Nodes share this machine's processes, which a daemon tells apart by the path of its state.
STATE = {"name": "TIDEPOOL_STATE_DIR", "value": "/var/lib/tidepool/$(NODE_NAME)"}
HOST_OPTIONS = ["--registries=none", "--forget-after=10s", "--vm-accelerator=tcg"]
LONG_COMMAND = "echo $RANDOM$RANDOM >/root/began; until rm /root/go; do sleep 0.5; done 2>&-"


def expect(subject: str, expected: object, found: object) -> None:
    if expected != found:
        raise StepError(f"{subject}: expected {expected}, found {found}")


def expect_text(part: str, text: str) -> None:
    if part not in text:
        raise StepError(f"expected {part} in: {text}")


class Steps:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.agents: list[Agent] = []

    def run_manual(self, heading: str) -> str:
        """Runs the `sh` blocks of a section, and returns their output."""
        section = MANUAL.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
        first, *more = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
        return self.cluster.control("run", 0, "bash", "-ec", "".join([first, *more]))

    def write_values(self, *options: str) -> None:
        store = {"nodeSelector": {"kubernetes.io/hostname": "node1"}, "separateNodes": False}
        host = {"env": [STATE], "sandboxMemory": "2Gi", "nodeSelector": {"pool": "sandboxes"}}
        values = {
            "image": {"pullPolicy": "Never"},
            "store": store | {"args": options},
            "host": host | {"args": [*HOST_OPTIONS, *options]},
        }
        (self.cluster.directory / "values.yaml").write_text(json.dumps(values))

    def wait_for_health(self) -> None:
        nodes = self.cluster.list_nodes()

        def is_healthy() -> bool:
            hosts = sorted((h["name"], h["state"]) for h in self.cluster.operate("host list"))
            expect("the hosts", [(f"node{node}", "active") for node in nodes], hosts)
            status = self.cluster.operate("status")
            expect("the copies of the store", 3, status["store"].get("copies"))
            expect("the conditions", [], status.get("conditions", []))
            return True

        wait_until("the cluster is healthy", is_healthy)

    def wait_for_turns(self) -> None:
        for agent, turns in [(agent, agent.turns) for agent in self.agents]:
            agent.wait_for_turns(turns + 2)

    def list_places(self) -> list[Any]:
        return [sandbox.get("host") for sandbox in self.cluster.operate("sandbox list")]

    def empty_node(self, node: int) -> None:
        for agent in self.agents:
            self.cluster.operate(f"sandbox move search~{agent.name} node1")
        wait_until("it has no anchor", lambda: not self.cluster.list_pods("anchor", node))

    def move_agents(self, node: int) -> None:
        for agent in self.agents[1:]:
            self.cluster.operate(f"sandbox move search~{agent.name} node{node}")
        wait_until("it has an anchor", lambda: self.cluster.list_pods("anchor", node))

    @contextmanager
    def expect_no_failover(self) -> Iterator[None]:
        """A command that runs meanwhile must not begin again."""
        use, name = self.cluster.use, self.agents[-1].name
        command = (
            f"exec {name} --key long-{self.agents[-1].turns} --checkpoint-every never -- bash -c"
        )
        losses = self.cluster.operate("events --kind host.lost")["events"]
        finish = partial(wait_until, "the command ends", lambda: use(command, LONG_COMMAND) == "")
        threading.Thread(target=finish, daemon=True).start()
        wait_until("the command runs", lambda: use(f"exec {name} cat /root/began"))
        began = use(f"exec {name} cat /root/began")
        yield
        self.wait_for_turns()
        use(f"exec {name} touch /root/go")
        finish()
        expect("its run", began, use(f"exec {name} -- sh -c", "cat /root/began; rm /root/began"))
        expect("the lost hosts", losses, self.cluster.operate("events --kind host.lost")["events"])

    @contextmanager
    def expect_same_processes(self) -> Iterator[None]:
        pids = [list(agent.list_copies()) for agent in self.agents]
        with self.expect_no_failover():
            yield
            self.wait_for_health()
        expect("the processes", pids, [list(agent.list_copies()) for agent in self.agents])

    def install(self) -> None:
        self.cluster.start()
        self.write_values()
        self.run_manual("Install")
        log = self.cluster.kubectl(f"logs {self.cluster.list_pods('host', 2)[0]}")
        expect_text("sandbox: restored", log)
        self.cluster.token = self.run_manual("Hand out a token").split()[-1]
        service = self.cluster.kubectl("get service tidepool -o jsonpath={.spec.clusterIP}")
        self.cluster.use(f"--hosts {service}:7440 image import debian debian.tar", node=1)
        self.agents = [Agent(self.cluster, f"agent-{number}") for number in range(3)]
        self.wait_for_health()
        self.move_agents(2)

    def upgrade(self) -> None:
        pods = "pods -l app.kubernetes.io/component!=anchor"
        old = self.cluster.list_uids(pods)
        self.write_values("--certificate-lifetime=90d")
        with self.expect_same_processes():
            self.run_manual("Upgrade")
            expect("the pods that stayed", set(), old & self.cluster.list_uids(pods))

    def deleted_pod(self) -> None:
        with self.expect_same_processes():
            self.cluster.kubectl(f"delete {self.cluster.list_pods('host', 2)[0]}")

    def deleted_pod_without_successor(self) -> None:
        self.move_agents(2)
        self.cluster.kubectl("label node node2 pool-")
        wait_until("its sandboxes have left", lambda: self.list_places() == ["node1"] * 3)
        self.wait_for_turns()
        expect("the copies, with the frozen one", 2, len(self.agents[-1].list_copies()))
        self.cluster.kubectl("label node node2 pool=sandboxes")
        self.wait_for_health()
        wait_until("the old copy is gone", lambda: len(self.agents[-1].list_copies()) == 1)

    def drain(self) -> None:
        self.move_agents(2)
        with self.expect_no_failover():
            self.run_manual("Take a node out")
            expect("sandboxes on the drained node", 0, self.list_places().count("node2"))
        self.cluster.kubectl("uncordon node2")
        self.wait_for_health()

    def new_node(self) -> None:
        if 3 not in self.cluster.list_nodes():
            self.cluster.control("start", 3)
        self.wait_for_health()
        self.move_agents(3)

    def lost_node(self) -> None:
        self.new_node()
        self.cluster.control("kill", 3)
        self.wait_for_health()
        self.cluster.kubectl("delete node node3")

    def deleted_store(self) -> None:
        pods = "pods -l app.kubernetes.io/component=store"
        old = self.cluster.list_uids(pods)
        # kubectl 1.34 waits without end if a pod's successor of the same name is there already.
        self.cluster.kubectl(f"delete {pods} --wait=false")
        wait_until("all are new", lambda: len(self.cluster.list_uids(pods) - old) == len(old))
        self.wait_for_health()

    def reinstall(self) -> None:
        """The store's nodes all get new addresses."""
        self.cluster.control("run", 0, "helm", "uninstall", "tidepool", "-n", "tidepool")
        wait_until("all pods are gone", lambda: not self.cluster.kubectl("get pods -o name"))
        self.run_manual("Install")
        self.wait_for_health()

    def wrong_pod(self) -> None:
        """On a new node, a pod without a setting of the chart names it and starts no daemon."""
        template = json.loads(self.cluster.kubectl("get daemonset tidepool-host -o json"))
        spec = template["spec"]["template"]["spec"] | {
            "restartPolicy": "Never",
            "nodeName": "node2",
        }
        [container] = spec["containers"]
        container |= {"ports": [], "resources": {}, "readinessProbe": None}
        container["env"][-1] = STATE | {"value": "/var/lib/tidepool/new"}
        [networks] = [volume for volume in spec["volumes"] if volume["name"] == "netns"]
        networks["hostPath"]["path"] = "/run/new-netns"
        read_code = "get pod wrong -o jsonpath={..terminated.exitCode}"
        for setting in ["hostPID", "hostNetwork"]:
            self.cluster.create("Pod", "wrong", spec | {setting: False})
            wait_until("it has ended", lambda: self.cluster.kubectl(read_code))
            said = self.cluster.kubectl("logs wrong")
            expect_text(f"warning: its pod lacks `{setting}", said)
            expect_text("host.requireCheck", said)
            expect("its exit code", "12", self.cluster.kubectl(read_code))
            self.cluster.kubectl("delete pod wrong")
