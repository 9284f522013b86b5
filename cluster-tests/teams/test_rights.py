"""The rights of certificates, and the paths and addresses that a host opens for a caller."""

import fnmatch
import ssl
import subprocess
import tempfile
from pathlib import Path

import httpx
import pytest
from e2b import Sandbox

from conftest import ADDRESSES, BINARIES, ROOT, refused
from hosts import E2B_KEY, Host, end_hosts
from launcher import wait_until
from outside import PRIVATE
from test_routes import FIELDS, METHODS, build_request, fill

ALL, NO_HOSTS, OPERATORS = "operator user host", "operator user", "operator"
# The roles that a host with the store's secret serves. The first line that matches a route counts.
RIGHTS = {
    "post /v1/hosts": NO_HOSTS,
    "post /v1/images": NO_HOSTS,  # of the host's state
    "post /v1/hosts/key": "",  # without an invitation
    "post /v1/images/{image}/pull": "",  # this host may contact no registry
    "get /v1/hosts/{host}/detour": "",  # only between hosts
    "* /v1/backups*": OPERATORS,
    "* /v1/retention/*": OPERATORS,
    "* /v1/store*": OPERATORS,
    "* /v1/teams*": OPERATORS,
    "* /v1/tokens*": OPERATORS,
    "get /v1/hosts": ALL,
    "get /v1/hosts/images": ALL,
    "get /v1/hosts/{host}/drain": ALL,
    "post /v1/hosts/{host}/evacuate": ALL,
    "post /v1/hosts/{host}/state": ALL,
    "post /v1/hosts/rebalance": ALL,
    "get /metrics": ALL,
    "get /v1/health": ALL,
    "get /v1/status": ALL,
    "post /v1/sandboxes/{sandbox}/move": ALL,
    "post /v1/sandboxes/{sandbox}/prefetch": ALL,
}
# These values pass the parser, and name nothing that could change.
HARMLESS = FIELDS | {
    "name": "?", "minutes": 0, "uses": 0, "deadline_ms": 0, "state": "absent", "host": "absent",
    "dry_run": True, "with_processes": False, "team": "absent",
}  # fmt: skip


def find_roles(method, path, operation):
    """Each role may send the requests that teams may send, by `api/access/rules.rs`."""
    for pattern, roles in RIGHTS.items():
        if fnmatch.fnmatch(f"{method} {path}", pattern):
            return roles.split()
    assert operation["x-team-access"] != "none", f"RIGHTS lacks {method} {path}"
    return ALL.split()


@pytest.fixture
def certify(store, hosts, tmp_path):
    def open_client(role, *options):
        out = Path(tempfile.mkdtemp(dir=tmp_path))
        argv = [BINARIES / "tidepool-store", "issue-client", f"--data={store.directory}/0"]
        subprocess.run([*argv, f"--role={role}", f"--out={out}", *options], check=True)
        tls = ssl.create_default_context(cafile=out / "ca.pem")
        tls.check_hostname = False
        tls.load_cert_chain(out / "client.pem", out / "client.key")
        return httpx.Client(base_url=f"https://{ADDRESSES[0]}", verify=tls, timeout=120)

    return open_client


def is_denied(client, method, path, **request):
    with client.stream(method, path, **request) as response:
        is_endless = path.endswith("/stream") and response.status_code == 200
        text = "" if is_endless else response.read().decode(errors="replace")
    return response.status_code in (401, 403) or '"error":{"kind":"denied"' in text


def test_every_route_with_every_role(hosts, certify):
    clients = {role: certify(role) for role in ALL.split()}
    document = clients["user"].get("/v1/openapi.json").json()
    fields, wrong, tried = HARMLESS | {"source": str(hosts[0].state)}, [], 0
    for path, item in document["paths"].items():
        for method in item.keys() & METHODS:
            roles = find_roles(method, path, item[method])
            request = build_request(document, item[method], fields)
            # The right comes before the body, so an operator's request for upkeep can be broken.
            if roles == [OPERATORS] and method == "post":
                request = {"content": "{", "headers": {"Content-Type": "application/json"}}
            for role, client in clients.items():
                tried += 1
                if is_denied(client, method, fill(path, {}), **request) == (role in roles):
                    wrong.append(f"{role}: {method} {path}")
    assert not wrong, "\n".join(wrong)
    assert tried > 400


def test_role_host_mounts_no_state_and_no_secret(hosts, store, certify, tmp_path):
    (tmp_path / "link").symlink_to(hosts[0].state)
    (tmp_path / "data").mkdir()

    def mounts(client, name, source):
        mount = {"source": str(source), "target": "/mnt", "read_only": True}
        request = {"name": name, "image": "root", "mounts": [mount]}
        return not is_denied(client, "post", "/v1/sandboxes", json=request)

    host = certify("host")
    for source in ["/", hosts[0].state / "domain.key", store.directory, tmp_path / "link"]:
        assert not mounts(host, "refused", source), source
    assert mounts(host, "of-host", tmp_path / "data")
    assert mounts(certify("user"), "of-user", store.directory)
    assert {own["name"] for own in hosts[0].cli("sandbox list")} == {"of-host", "of-user"}


def test_open_connection_ends_with_its_certificate(certify):
    client = certify("user", "--lifetime=10s")
    assert client.get("/v1/caller").status_code == 200

    def has_expired():
        """The client keeps its connection between the requests."""
        try:
            return client.get("/v1/caller").status_code != 200
        except httpx.TransportError:
            return True

    wait_until("its requests fail", has_expired)


def test_host_checks_its_lent_paths_at_every_start(outside, tmp_path):
    directory = Path(tempfile.mkdtemp(prefix="tp-teams-", dir="/var/tmp"))
    first, second, lent = (tmp_path / name for name in ["first", "second", "lent"])
    first.mkdir()
    second.mkdir()
    lent.symlink_to(first)
    host = Host(BINARIES, directory / "lender", [f"--lend-path={lent}"])
    try:
        host.wait_until_ready()
        host.cli("image import root", ROOT)
        with refused("does not lend"):
            host.cli(f"sandbox create a root --mount {second}:/mnt")
        host.cli(f"sandbox create a root --mount {first}:/mnt")
        host.cli("sandbox stop a")
        lent.unlink()
        with refused("does not lend"):
            host.cli("restore a")
        lent.symlink_to(first)
        host.cli("restore a")
    finally:
        end_hosts([host], directory)


def test_team_reaches_no_address_of_its_host_by_a_url_or_a_pull(operator, found, join, hosts):
    member = join(found("--private-networks").team, at=1)
    port = hosts[1].e2b_address.rpartition(":")[2]
    urls = {"open": PRIVATE, "literal": f"127.0.0.1:{port}", "name": f"localhost:{port}"}
    options = " ".join(f"--model-url {name}=http://{url}" for name, url in urls.items())
    member.cli(f"sandbox create agent root --agent other {options}")

    def ask(service):
        return member.http.get(f"/v1/sandboxes/agent/model/{service}/echo").status_code

    assert [ask(service) for service in urls] == [200, 503, 503]
    for registry in [urls["literal"], urls["name"]]:
        with refused("the host's own"):
            member.cli(f"image pull {registry}/absent:1")
    makers = {token["created_by"] for token in operator("token list")}
    assert makers == {"root@host-0"}


def test_private_model_server_needs_a_present_grant(operator, found, gateway):
    member = found(f"--model-at {PRIVATE}")
    metadata = {"tidepool.model_at": PRIVATE}
    with pytest.raises(Exception, match="shared E2B key does not open"):
        Sandbox.create("root", metadata=metadata, api_key=E2B_KEY)
    ask = f"python3 -c \"import urllib.request as r; r.urlopen('http://{PRIVATE}/echo')\""
    granted = Sandbox.create("root", metadata=metadata, api_key=member.token)
    granted.commands.run(ask)
    member.cli("sandbox create agent root --network")
    member.cli("sandbox stop agent")
    changed = operator("team set --model-at none", member.team)
    assert f"{member.team}~agent" in changed["beyond_grants"]
    with refused(f"--model-at {PRIVATE}`, which team .* has lost"):
        member.cli("restore agent")
    operator(f"team set --model-at {PRIVATE}", member.team)
    member.cli("restore agent")
    member.client.get("agent").exec(["sh", "-c", ask], check=True)
