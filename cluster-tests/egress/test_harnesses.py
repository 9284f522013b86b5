import json
import os
import shutil
import subprocess

import httpx
import pytest
from e2b import Sandbox, Secret, Template

from conftest import expect, long
from hosts import E2B_KEY, OPS
from launcher import wait_until
from outside import FORBIDDEN, PRIVATE

ECHO_HOST = """import http.server as h
class Echo(h.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(418, self.headers["Host"])
h.HTTPServer(("127.0.0.1", 8000), Echo).serve_forever()"""


@pytest.fixture
def url(host, monkeypatch):
    """Leads E2B's SDK to the host."""
    url = f"http://{host.e2b_address}"
    for name, value in {"API_URL": url, "SANDBOX_URL": url, "API_KEY": E2B_KEY}.items():
        monkeypatch.setenv(f"E2B_{name}", value)
    return url


def test_e2b_network_with_secrets_updates_and_private_ports(url, client, outside):
    Secret.update(Secret.create("Key", "first value").secret_id, "second value")
    assert [secret.name for secret in Secret.list().next_items()] == ["key"]
    headers = {"X-Key": "${e2b.secrets.key}", "X-Plain": "plain value"}
    network = {
        "allow_out": ["*.good.test"],
        "deny_out": ["0.0.0.0/0"],
        "rules": {"api.good.test": [{"transform": {"headers": headers}}]},
        "allow_public_traffic": False,
        "mask_request_host": "localhost:${PORT}",
    }
    sandbox = Sandbox.create("root", 3600, network=network)
    box, forbidden = client.get(sandbox.sandbox_id), f"ask('http://{FORBIDDEN}/echo')"
    echoed = expect(box, ("ask('/echo')", "200"), (forbidden, "403")).text
    assert outside.requests[0].headers["x-key"] == "second value"
    assert "plain value" in echoed and "second value" not in echoed
    plain = expect(box, ("ask('http://api.good.test/echo')", "200"))
    assert "plain value" not in plain.text and "without the headers" in str(plain.egress)
    assert sandbox.get_info().network["allow_out"] == ["*.good.test"]

    with pytest.raises(Exception, match="needs 0.0.0.0/0"):
        sandbox.update_network({"allow_out": ["api.good.test"]})
    sandbox.update_network({})
    expect(box, (forbidden, "200"))
    assert Secret.destroy("key") and not Secret.exists("key")

    box.start(["python3", "-c", ECHO_HOST])
    port = {"E2b-Sandbox-Id": sandbox.sandbox_id, "E2b-Sandbox-Port": "8000"}
    with httpx.Client(headers=port, timeout=None) as web:
        assert web.get(url).status_code == 403
        web.headers["e2b-traffic-access-token"] = sandbox.traffic_access_token
        wait_until("the server listens", lambda: web.get(url).status_code != 502)
        assert "localhost:8000" in web.get(url).text


def test_e2b_sandbox_gets_rules_later_and_an_agent_from_its_metadata(url, client, outside):
    sandbox = Sandbox.create("root", 3600)
    box, forbidden = client.get(sandbox.sandbox_id), f"ask('http://{FORBIDDEN}/echo')"
    sandbox.update_network({})
    assert box.describe().needs == ()
    sandbox.update_network({"allow_out": ["api.good.test"], "deny_out": ["0.0.0.0/0"]})
    expect(box, ("ask('/echo')", "200"), (forbidden, "403"))

    metadata = {"tidepool.agent": "other", "tidepool.model_at": "api.good.test, @models"}
    metadata["tidepool.model_at"] += ",inner.good.test"
    sandbox = Sandbox.create("root", 3600, metadata=metadata, allow_internet_access=False)
    box = client.get(sandbox.sandbox_id)
    assert (box.describe().agent, box.describe().model_at[1]) == ("other", "@models")
    expect(box, ("ask('/echo')", "200"), (forbidden, "403"))
    # The shared key opens no private server.
    inner = "import urllib.request as r; r.urlopen('http://inner.good.test/echo')"
    assert box.exec(["python3", "-c", inner]).code != 0
    assert PRIVATE not in outside.contacts


@long
def test_e2b_template_starts_under_rules(url, client):
    template = Template().from_template("root").set_start_cmd("touch /tmp/up", "test -e /tmp/up")
    Template.build(template, "started")
    network = {"allow_out": ["api.good.test"], "deny_out": ["0.0.0.0/0"]}
    expect(
        client.get(Sandbox.create("started", 3600, network=network).sandbox_id),
        ("print(os.path.exists('/tmp/up'))", "True"),
        ("ask('/echo')", "200"),
        (f"ask('https://{FORBIDDEN}/echo')", "403"),
    )


@long
def test_harbor_gives_each_phase_its_network(host, outside, tmp_path):
    task = shutil.copytree(OPS / "python/examples/harbor_task", tmp_path / "task")
    (task / "task.toml").write_text(
        '[environment]\nnetwork_mode = "no-network"\n'
        '[agent]\nnetwork_mode = "allowlist"\nallowed_hosts = ["*.good.test"]\n'
    )
    for script, phase in [("solution/solve.sh", "agent"), ("tests/test.sh", "verifier")]:
        fetch = f"import urllib.request as r; r.urlopen('https://api.$n.test/echo/{phase}/$n')"
        (task / script).write_text(
            f'#!/bin/bash\nfor n in good bad; do python3 -c "{fetch}"; done\n'
            "echo 1 >/logs/verifier/reward.txt\n"
        )
    command = [f"{os.environ['TIDEPOOL_TEST_HARBOR']}/bin/harbor", "run", "--path", task]
    command += ["--agent", "oracle", "--jobs-dir", tmp_path / "jobs", "--ek", "image=root"]
    command += ["--env", "tidepool.adapters.harbor:TidepoolEnvironment"]
    env = os.environ | {"TIDEPOOL_SOCKET": str(host.socket)}
    subprocess.run(command, cwd=tmp_path, env=env, check=True)
    [trial] = [json.loads(path.read_text()) for path in tmp_path.glob("jobs/*/*/result.json")]
    assert trial["exception_info"] is None
    assert [request.path for request in outside.requests] == ["/echo/agent/good"]
