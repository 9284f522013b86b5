"""Turns the chart's DaemonSet on stdin into a pod for a kubelet without an API server."""

import json
import sys

spec = json.load(sys.stdin)["spec"]["template"]["spec"]
[container] = spec["containers"]
del spec["serviceAccountName"]
spec["volumes"] = [
    {"name": volume["name"], "hostPath": volume.get("hostPath", {"path": "/etc/tidepool/secret"})}
    for volume in spec["volumes"]
]
container["args"] = [word for word in container["args"] if "--kubernetes-anchor" not in word]
container["args"] += ["--socket=/var/lib/tidepool/host.sock", "--restart-time=5s"]
addresses = ["NODE_IP", "KUBERNETES_SERVICE_HOST", "TIDEPOOL_STORE_0_SERVICE_HOST"]
variables = {"NODE_NAME": "pod"} | dict.fromkeys(addresses, "10.0.0.1")
container["env"] = [{"name": name, "value": value} for name, value in variables.items()]
print(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "host"}, "spec": spec}))
