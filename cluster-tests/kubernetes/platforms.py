"""Steps that imitate the settings and the habits of managed clusters. See docs/platforms.md."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from cluster import Cluster, StepError
from launcher import wait_until
from steps import Steps, expect, expect_text

UPGRADE = "helm upgrade tidepool tidepool-*.tgz -n tidepool -f values.yaml"
ANCHOR = "pod tidepool-anchor-node2"
SLEEP = "sleep 86400 >/dev/null 2>&1 & echo $! >/root/pid"
LIST_PROCESSES = """find /sys/fs/cgroup/freezer/tidepool-* -name cgroup.procs -exec cat {} + |
    xargs -r ps -o args= -p"""
CONNECT = """import socket, sys
try: socket.create_connection((sys.argv[1], 7440), 3); print("open")
except TimeoutError: print("closed")"""


def expect_failure(part: str, action: Callable[[], object]) -> None:
    try:
        action()
    except StepError as error:
        expect_text(part, str(error))
    else:
        raise StepError(f"expected a failure with: {part}")


def read_field(cluster: Cluster, objects: str, path: str) -> str:
    return cluster.kubectl(f"get {objects} -o jsonpath={{{path}}}")


@contextmanager
def run_sandbox(cluster: Cluster, name: str, options: str) -> Iterator[Callable[..., str]]:
    """Makes a sandbox on the second node, and yields a function that runs a command there."""
    cluster.use(f"sandbox create {name} debian --host node2 {options}")
    yield partial(cluster.use, f"exec {name} --")
    cluster.use(f"sandbox rm {name} --forget")


def closed_services(steps: Steps) -> None:
    """The chart knows the first address. Only kube-proxy knows that the second leads inside."""
    cluster = steps.cluster
    spec = {
        "selector": {"statefulset.kubernetes.io/pod-name": "tidepool-store-0"},
        "ports": [{"port": 7440, "targetPort": 9480}],
        "externalIPs": ["203.0.113.1"],
    }
    cluster.create("Service", "inner", spec)
    options = read_field(cluster, "daemonset tidepool-host", "..args")
    expect_text("--private-range=198.51.100.0/24", options)
    cluster.operate("team set search --private-networks")

    def expect_state(state: str, run: Callable[..., str]) -> bool:
        for address in [read_field(cluster, "service inner", ".spec.clusterIP"), "203.0.113.1"]:
            expect(address, state, run("python3", "-ISc", CONNECT, address))
        return True

    with run_sandbox(cluster, "trusted", "--network --private-networks") as run:
        wait_until("the Service responds", partial(expect_state, "open", run))
    with run_sandbox(cluster, "plain", "--network") as run:
        expect_state("closed", run)
    cluster.kubectl("delete service inner")


def separate_store_nodes(steps: Steps) -> None:
    """A second release has the default values, two nodes, and no image that could start."""
    cluster = steps.cluster
    for number in range(3):
        cluster.add_volume(f"movable-{number}", "movable", ["node1", "node2"])
    values = "image.tag=none,image.pullPolicy=Never,host.nodeSelector.pool=none"
    values += ",store.storageClass=movable,store.resources.requests.cpu=0"
    cluster.run_shell(0, f"helm install other tidepool-*.tgz -n tidepool --set {values}")
    read = partial(read_field, cluster, "pods -l app.kubernetes.io/instance=other")
    wait_until("the third pod has no node", lambda: "anti-affinity" in read("..message"))
    wait_until("two pods have nodes", lambda: len(read("..spec.nodeName").split()) >= 2)
    expect("their nodes", ["node1", "node2"], sorted(read("..spec.nodeName").split()))
    cluster.run_shell(0, "helm uninstall other -n tidepool")
    wait_until("they are gone", lambda: not read("..uid"))
    unasked = f"{UPGRADE} --set store.separateNodes=null"
    expect_failure("share a node", lambda: cluster.run_shell(0, unasked))


def wrong_values(steps: Steps) -> None:
    def upgrade(values: str) -> str:
        return steps.cluster.run_shell(0, f"{UPGRADE} --dry-run=server --set '{values}'")

    for values, cause in {
        "anchor.maxWaitSeconds=15m": "integer",
        "anchor.maxWaitSeconds=-5": "minimum",
        "host.privateRanges={2001:db8::/32}": "pattern",
        "host.isolation=microvm": "must be one of",
        "host.sandboxMemory=48": "minimum",
        "host.requireCheck=yes": "boolean",
        "store.replicas=1": "no majority",
    }.items():
        expect_failure(cause, partial(upgrade, values))
    notes = upgrade("host.privateRange=x,host.sandboxMemory=2Gi,host.resources.requests.memory=1Gi")
    expect_text("no value host.privateRange,", notes)
    expect_text("has to include host.sandboxMemory", notes)
    expect("the warnings", 2, notes.count("WARNING"))


def stop_store_pod(cluster: Cluster, number: int) -> None:
    cluster.kubectl(f"set image pod/tidepool-store-{number} store=localhost/tidepool:none")
    cluster.kubectl(f"wait --for condition=Ready=false --timeout 5m pod/tidepool-store-{number}")


def upgrade_with_store_pod_down(steps: Steps) -> None:
    """The upgrade is refused, unless its rollout begins with the pod that is down."""
    cluster = steps.cluster
    read_version = partial(read_field, cluster, "statefulset tidepool-store", "..generation")
    version = read_version()
    steps.write_values("--certificate-lifetime=91d")
    with steps.expect_same_processes():
        stop_store_pod(cluster, 0)
        expect_failure("tidepool-store-0 is not ready", lambda: steps.run_manual("Upgrade"))
        expect("the store's version", version, read_version())
        steps.wait_for_turns()
        cluster.kubectl("delete pod tidepool-store-0")
        ready = "wait --for condition=Ready pod/tidepool-store-0"
        wait_until("the pod is back", lambda: cluster.kubectl(ready))
        steps.wait_for_health()
        stop_store_pod(cluster, 2)
        steps.run_manual("Upgrade")
        options = read_field(cluster, "pods -l app.kubernetes.io/component=store", "..args")
        expect("the upgraded pods", 3, options.count("=91d"))


def expect_sleeper(run: Callable[..., str]) -> None:
    expect_text("86400", run("sh", "-c", "cat /proc/$(cat /root/pid)/cmdline"))


def expect_drain_to_wait(steps: Steps, run: Callable[..., str]) -> None:
    """No budget holds the anchor. Yet the sandbox must have left when `kubectl drain` ends."""
    cluster = steps.cluster
    expect_text("sleep 86400", cluster.run_shell(2, LIST_PROCESSES))
    expect_text("pod/tidepool-anchor-node2 evicted", steps.run_manual("Take a node out"))
    expect("its process there", False, "sleep 86400" in cluster.run_shell(2, LIST_PROCESSES))
    expect_sleeper(run)
    cluster.kubectl("uncordon node2")
    steps.wait_for_health()


def drain_after_first_sandbox(steps: Steps) -> None:
    """The anchor lacks its image, so it is still pending however slow this test is."""
    cluster = steps.cluster
    image = read_field(cluster, "podtemplate tidepool-anchor", "..image")

    def set_image(name: str) -> None:
        patch = json.dumps(
            {"template": {"spec": {"containers": [{"name": "anchor", "image": name}]}}}
        )
        words = "patch podtemplate tidepool-anchor --field-manager helm --patch-file /dev/stdin"
        cluster.kubectl(words, patch)

    steps.empty_node(2)
    set_image("localhost/tidepool:none")
    with run_sandbox(cluster, "first", "") as run:
        run("sh", "-c", SLEEP)
        expect_drain_to_wait(steps, run)
    set_image(image)


def drain_without_budget(steps: Steps) -> None:
    cluster = steps.cluster
    steps.empty_node(2)
    read = partial(read_field, cluster, ANCHOR)
    with run_sandbox(cluster, "held", "") as run:
        run("sh", "-c", SLEEP)
        cluster.run_shell(0, f"{UPGRADE} --set anchor.maxWaitSeconds=900")
        expect("the budgets", "tidepool-store", read_field(cluster, "pdb", "..metadata.name"))
        wait_until(
            "the anchor is new", lambda: read(".spec.terminationGracePeriodSeconds") == "900"
        )
        wait_until("it has no finalizer", lambda: not read(".metadata.finalizers"))
        expect_drain_to_wait(steps, run)
    cluster.run_shell(0, UPGRADE)


def two_cordons(steps: Steps) -> None:
    """EKS cordons all old nodes of a group before it drains the first."""
    cluster = steps.cluster
    steps.new_node()
    cluster.operate(f"sandbox move search~{steps.agents[0].name} node2")
    with steps.expect_no_failover():
        cluster.kubectl("cordon node2 node3")
        cluster.kubectl("drain node2 node3 --ignore-daemonsets")
        wait_until("all are on the last node", lambda: steps.list_places() == ["node1"] * 3)
    cluster.kubectl("uncordon node2 node3")
    steps.wait_for_health()


def measure_disk(cluster: Cluster) -> tuple[int, int]:
    """Returns the free bytes and the size of the second node's disk."""
    free, size = cluster.run_shell(2, "df -B1 --output=avail,size /var/lib").split()[-2:]
    return int(free), int(size)


def fill_disk(cluster: Cluster, free_percent: int) -> None:
    free, size = measure_disk(cluster)
    length = free - size * free_percent // 100
    cluster.run_shell(2, f"fallocate -l {length} /var/lib/filler-{free_percent}")


def full_disk(steps: Steps) -> None:
    """A sandbox stops short of the kubelet's thresholds. Other software then passes them."""
    cluster = steps.cluster
    steps.empty_node(2)
    # A kubelet that is short of space deletes unused images, and this cluster has no registry.
    container = {"name": "pause", "image": "localhost/pause:1", "imagePullPolicy": "Never"}
    spec = {"nodeName": "node2", "priorityClassName": "system-node-critical"}
    cluster.create("Pod", "keeper", spec | {"containers": [container]})
    wait_for_node = "wait node/node2 --timeout 5m --for condition=DiskPressure"
    fill_disk(cluster, 28)
    with run_sandbox(cluster, "greedy", "--disk 4G") as run:
        said = run("sh", "-c", f"{SLEEP}; cat /dev/zero 2>&1 >/root/zeros; sync -f /root")
        expect_text("No space left", said)
        free, size = measure_disk(cluster)
        expect(f"{free} of {size} bytes are enough for a kubelet", True, free > size * 0.15)
        fill_disk(cluster, 8)
        cluster.kubectl(wait_for_node)
        cluster.kubectl(f"delete {cluster.list_pods('host', 2)[0]}")
        cluster.kubectl("rollout status daemonset/tidepool-host")
        expect_sleeper(run)
        expect("its host", "node2", cluster.operate("sandbox show search~greedy")["host"])
        expect("the evictions", "", cluster.kubectl("get events --field-selector reason=Evicted"))
    wait_until("its space is free", lambda: measure_disk(cluster)[0] > size * 0.09)
    cluster.run_shell(2, "rm /var/lib/filler-*")
    cluster.kubectl(f"{wait_for_node}=false")
    cluster.kubectl("delete pod keeper")
    steps.wait_for_health()


def microvm(steps: Steps) -> None:
    """An emulated microVM outlives the pod whose image has its QEMU, and moves in a drain."""
    cluster = steps.cluster
    with run_sandbox(cluster, "guest", "--isolation vm --memory 256M") as run:
        expect_text("cloud", run("uname", "-r"))
        run("sh", "-c", SLEEP)
        epoch = cluster.operate("sandbox show search~guest")["epoch"]
        steps.deleted_pod()
        expect_sleeper(run)
        expect("its epoch", epoch, cluster.operate("sandbox show search~guest")["epoch"])
        steps.run_manual("Take a node out")
        expect_sleeper(run)
        expect("its host", "node1", cluster.operate("sandbox show search~guest")["host"])
    cluster.kubectl("uncordon node2")
    steps.wait_for_health()
