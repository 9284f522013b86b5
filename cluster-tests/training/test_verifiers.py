"""`vf-eval` with the runtime `e2b`. Its harness `bash` runs in the sandbox and calls the model."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from cluster import inject_fault

from rig import MODEL, count_replies, list_e2b_sandboxes, serve_model

CONFIG = """
model = "{model}"
push = false
max_concurrent = 1

[client]
base_url = "{url}"
api_key_var = "MODEL_API_KEY"

[env.taskset]
id = "steps"

[env.agent.runtime]
type = "e2b"
image = "{image}"

[env.interception]
type = "server"
tunnel = {{ type = "custom", url = "http://{address}:8200", port = 8200 }}
"""


@pytest.fixture
def public_address():
    """Gives the test's network namespace an address that counts as public, inside the cluster."""
    address = "198.51.100.7"
    own = subprocess.check_output(["ip", "netns", "identify"], text=True).strip()
    cluster = own.removesuffix("h100")
    assert cluster != own, "this test runs only in the namespace of the cluster's client"
    subprocess.run(["ip", "address", "replace", address, "dev", "eth0"], check=True)
    for host in [1, 2, 3]:
        route = ["route", "replace", address, "dev", "eth0"]
        subprocess.run(["ip", "-n", f"{cluster}h{host}", *route], check=True)
    return address


def test_harness_continues_from_its_checkpoint_on_another_host(
    client, image, public_address, monkeypatch
):
    asked = []

    def reply(messages):
        step = count_replies(messages)
        asked.append(step)
        if asked == [0, 1]:
            [name] = list_e2b_sandboxes()
            sandbox = client.get(name)
            # Without this command, the host would save the later steps while the model is slow.
            sandbox.start("sleep infinity", checkpoint_every=0)
            sandbox.checkpoint()
        if asked == [0, 1, 2, 3]:
            [name] = list_e2b_sandboxes()
            inject_fault(f"kill-host {name}")
        if step == 3:
            return {"content": "Done."}
        # Like a real model, it never gives the same reply twice.
        command = f"echo {step} >>steps # {len(asked)}"
        function = {"name": "bash", "arguments": json.dumps({"command": command})}
        call = {"index": 0, "id": f"call-{len(asked)}", "type": "function", "function": function}
        return {"tool_calls": [call]}

    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("MODEL_API_KEY", "none")
    program = Path(os.environ["TIDEPOOL_TEST_VERIFIERS"], "bin/vf-eval")
    with serve_model(reply) as url:
        config = CONFIG.format(model=MODEL, url=url, image=image, address=public_address)
        Path("tidepool.toml").write_text(config)
        subprocess.run([program, "@", "tidepool.toml", "--no-rich"], check=True)

    [results] = Path("outputs").rglob("traces.jsonl")
    episodes = [json.loads(line) for line in results.read_text().splitlines()]
    traces = {each["task"]["data"]["name"]: each["traces"][0] for each in episodes}
    assert traces["open"]["ok"], traces["open"]["errors"]
    assert traces["open"]["rewards"]["each_step_once"]["score"] == 1
    # The work before the checkpoint is kept. The lost steps stay in the trace as a second branch.
    assert asked[:6] == [0, 1, 2, 3, 2, 3]
    assert traces["open"]["metrics"]["branches"] == 2
    assert traces["restricted"]["rewards"]["each_step_once"]["score"] == 1
    assert list_e2b_sandboxes() == []
