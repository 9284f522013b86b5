"""The work of members, and the ends of their rights."""

import io
import json
import os
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor

import pytest
import tidepool
from e2b import Sandbox

from conftest import ADDRESSES, BINARIES, COUNT, COUNTER, MODEL_KEY, Member, refused
from hosts import E2B_KEY, OPS
from launcher import wait_until
from outside import PRIVATE

# Opens a WebSocket to a model with the key of the hosts, and prints its first message.
MODEL_SOCKET = r"""import socket
link = socket.create_connection(("127.0.0.1", 7422)).makefile("rwb", 0)
link.write(b"GET /openai/socket HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\n"
    b"Upgrade: websocket\r\nAuthorization: Bearer tidepool-host-key\r\n\r\n")
list(iter(link.readline, b"\r\n"))
open("/root/open", "w")
print(link.read(4096))"""


def test_two_teams_use_the_same_names_on_any_host(operator, found, join):
    first, second = found(), found()
    operator("sandbox create web root")
    for member in (first, second):
        member.cli("sandbox create web root")
        member.cli("exec web -- sh -c", f"echo {member.team}~ >/root/note; {COUNTER}")
    far = join(first.team, at=1)
    assert far.client.get("web").exec("cat /root/note; hostname").text == f"{far.team}~\nweb\n"
    far.cli("fork web copy")
    assert far.client.get("copy").exec(f"{COUNT} | tee /root/new").text == "1\n"
    far.cli("checkpoint merge copy --into web")
    assert first.client.get("web").files.read("/root/new") == b"1\n"
    far.cli("rollback web --to @1")
    assert (far.list_names("sandbox"), second.list_names("sandbox")) == (["copy", "web"], ["web"])
    assert f"{far.team}~copy" in [sandbox["name"] for sandbox in operator("sandbox list")]
    assert len(operator("sandbox list --team", far.team)) == 2
    with refused("not_found"):
        second.cli("checkpoint merge --into web", far.client.get("copy").id)
    with refused("another team"):
        second.cli("sandbox list --team", first.team)
    forked = json.dumps(first.cli("events --kind sandbox.forked"))
    assert f"token:{far.team}/holder#{far.token[4:20]}" in forked
    assert "copy" not in json.dumps(second.cli("events"))
    with refused("still has the sandbox"):
        operator("team rm", second.team)
    second.cli("sandbox rm web --forget")
    operator("team rm", second.team)
    operator("team create", second.team)
    with refused("revoked"):
        second.cli("sandbox list")


def test_images_builds_and_secrets_stay_in_their_team(operator, found, outside, tmp_path):
    first, second = found(), found()
    operator("image tag root unshared")
    (tmp_path / "Dockerfile").write_text("FROM root\nRUN cat /proc/sys/kernel/random/uuid >/id\n")
    built = [member.cli("image build mine", tmp_path) for member in (first, second)]
    assert first.list_names("image") == ["mine", "root"]
    for member in (first, second):
        member.cli("secret set KEY --host api.good.test", stdin=f"the value of {member.team}")
        member.cli("sandbox create web mine --allow api.good.test --secret KEY")
    code = (OPS.parent / "cluster-tests/egress/inside.py").read_text()
    code += "\nimport os; ask('/echo', **{'X-Key': os.environ['KEY']})"
    first.client.get("web").exec(["python3", "-Sc", code], check=True)
    assert outside.requests[-1].headers["x-key"] == f"the value of {first.team}"
    assert len({m.client.get("web").files.read("/id") for m in (first, second)}) == 2, built
    for image in ["unshared", f"{second.team}~mine"]:
        with refused("not_found|invalid"):
            first.cli("sandbox create other", image)
        with refused("`registries` does not allow|invalid"):
            first.cli("image build other --file -", tmp_path, stdin=f"FROM {image}\n")
    with refused("not_found|denied"):
        first.cli("image rm root")
    with refused("invalid|not_found"):
        first.cli(f"sandbox create other root --allow api.good.test --secret {second.team}~KEY")


def test_paths_and_private_networks_need_a_grant(operator, found, tmp_path):
    member = found(f"--mount {tmp_path}:ro")
    wishes = [f"--mount {tmp_path}:/data", f"--mount {tmp_path.parent}:/data:ro"]
    wishes += ["--network --private-networks", f"--agent other --model-url openai=http://{PRIVATE}"]
    for wish in wishes:
        with refused("an operator grants that"):
            member.cli(f"sandbox create web root {wish}")
    ask = ["python3", "-c", f"import urllib.request as r; r.urlopen('http://{PRIVATE}/echo')"]
    member.cli("sandbox create web root --allow api.good.test")
    member.http.post("/v1/sandboxes/web/egress", json={"allow": [PRIVATE]})
    assert member.client.get("web").exec(ask).code != 0
    operator("team set --private-networks", member.team)
    member.cli(f"sandbox create open root --network --private-networks --mount {tmp_path}:/data:ro")
    member.client.get("open").exec(ask, check=True)
    changed = operator("team set --private-networks=false --mount none", member.team)
    assert changed["beyond_grants"] == [f"{member.team}~open"]
    with refused("--private-networks`, which team .* has lost"):
        member.cli("fork open copy")
    member.cli("sandbox sleep open")
    operator("team set --private-networks", member.team)
    with refused("--mount .* has lost"):
        member.cli("exec open true")
    assert "beyond_grants" not in operator(f"team set --mount {tmp_path}", member.team)
    member.cli("exec open true")


def test_pull_from_a_private_address_needs_a_grant(found, join, outside):
    for grant in ["", "--private-networks"]:
        member = join(found(grant).team, at=1)
        for registry in ["inner.good.test", PRIVATE]:
            outside.contacts.clear()
            with refused("error" if grant else "private"):
                member.cli(f"image pull {registry}/absent:1")
            assert (PRIVATE in outside.contacts) == bool(grant)


def test_model_key_of_the_hosts_needs_a_grant_and_ends_with_it(operator, found, outside):
    code = """import os, urllib.request as r
key = {"Authorization": "Bearer " + os.getenv("OPENAI_API_KEY", "own")}
r.urlopen(r.Request(os.environ["OPENAI_BASE_URL"] + "/models", headers=key))"""
    for grant in ["", "--accounts"]:
        outside.requests.clear()
        member = found(grant)
        member.cli("sandbox create web root --agent other")
        member.client.get("web").exec(["python3", "-c", code])
        assert (MODEL_KEY in outside.requests[0].headers["authorization"]) == bool(grant)
    web = member.client.get("web")
    with ThreadPoolExecutor() as pool:
        listening = pool.submit(web.exec, ["python3", "-c", MODEL_SOCKET])
        wait_until("the socket is open", lambda: member.cli("ls web:/root/open"))
        operator("team set --accounts=false", member.team)
    assert "--accounts" in listening.result().text
    outside.requests.clear()
    assert web.exec(["python3", "-c", code]).code != 0 and not outside.requests
    operator("team set --accounts", member.team)
    web.exec(["python3", "-c", code])
    assert MODEL_KEY in outside.requests[0].headers["authorization"]


def test_e2b_program_of_a_member_pauses_snapshots_and_serves(found, gateway, monkeypatch):
    member, other = found(), found()
    monkeypatch.setenv("E2B_API_KEY", member.token)
    sandbox = Sandbox.create("root", 3600)
    sandbox.files.write("/tmp/note", "kept")
    sandbox.commands.run("python3 -m http.server -d /tmp", background=True, timeout=0)
    sandbox.pause()
    snapshot = sandbox.connect().create_snapshot().snapshot_id
    copy = Sandbox.create(snapshot, 3600)
    assert (
        gateway.get(copy.download_url("/tmp/note"), headers={"Host": copy.get_host(49983)}).text
        == "kept"
    )
    port = {"Host": copy.get_host(8000)}
    wait_until("it serves", lambda: gateway.get("/note", headers=port).text == "kept")
    with pytest.raises(Exception, match="404|not found"):
        Sandbox.create(snapshot, api_key=other.token)
    keys = [member.token, other.token, E2B_KEY]
    assert [len(Sandbox.list(api_key=key).next_items()) for key in keys] == [2, 0, 0]
    copy.set_timeout(1)
    wait_until("it has ended", lambda: copy.sandbox_id not in member.list_names("sandbox"))


def test_traffic_token_of_a_member_opens_only_contexts(operator, found, join, gateway):
    member, other = found(), found()
    reader = join(member.team, "--read-only")
    sandbox = Sandbox.create("root", 3600, api_key=member.token)
    foreign = Sandbox.create("root", 3600, api_key=other.token)
    serve = "touch contexts execute; python3 -m http.server 49999"
    sandbox.commands.run(serve, background=True, timeout=0)

    def ask(path, token):
        headers = {"Host": sandbox.get_host(49999), "E2B-Traffic-Access-Token": token}
        return gateway.get(path, headers=headers).status_code

    token = sandbox.traffic_access_token
    wait_until("it serves", lambda: ask("/contexts", token) == 200)
    assert ask("/execute", token) == ask("/contexts/%2e%2e/execute", token) == 401
    forged = f"{reader.token[4:20]}.{token.partition('.')[2]}"
    for wrong in ["", forged, foreign.traffic_access_token]:
        assert ask("/contexts", wrong) == 401
    operator("token revoke", member.token[4:20])
    wait_until("the token has ended", lambda: ask("/contexts", token) == 401)


def test_token_expires_and_goes_to_no_other_cluster(found, join):
    member = found()
    brief = join(member.team, "--expires 1s")
    wait_until("it has expired", lambda: "expired" in brief.http.get("/v1/sandboxes").text)
    with pytest.raises(tidepool.DeniedError, match="expired"):
        brief.client.get("web")
    forged = Member("", member.token[:20] + "0" * 40 + member.token[60:], member.address)
    assert forged.http.get("/v1/sandboxes").status_code == 401
    foreign = Member("", member.token[:-32] + "0" * 32, member.address)
    with refused("cluster"):
        foreign.cli("sandbox list")
    with pytest.raises(tidepool.TidepoolError, match="did not get the token"):
        foreign.client.get("web")


def test_revocation_ends_an_open_command(hosts, operator, found, gateway):
    member = found()
    member.cli("sandbox create web root")
    sandbox = Sandbox.create("root", 3600, api_key=member.token)
    command = sandbox.commands.run("sleep 600", background=True, timeout=0)
    on_socket = [BINARIES / "tidepool", f"--socket={hosts[0].socket}"]
    on_socket += ["exec", "web", "sleep", "600"]
    env = os.environ | {"TIDEPOOL_TOKEN": member.token}
    with ThreadPoolExecutor() as pool:
        streams = [
            pool.submit(member.cli, "exec web -- sleep 600"),
            pool.submit(subprocess.run, on_socket, env=env, check=True, capture_output=True),
            pool.submit(command.wait),
        ]
        wait_until("both run", lambda: len(member.cli("command list web")) == 2)
        operator("token revoke", member.token[4:20])
        failures = [stream.exception(timeout=300) for stream in streams]
    assert all(failures) and "revoked" in str(failures[2]), failures
    assert b"revoked" in failures[1].stderr, failures[1].stderr


def test_certificates_and_the_key_keep_their_rights(operator, found, store, gateway, tmp_path):
    operator("team create confined")
    found().cli("sandbox create web root")
    issue = [BINARIES / "tidepool-store", "issue-client", "--role=user", f"--out={tmp_path}/user"]
    said = subprocess.run([*issue, f"--data={store.directory}/0"], capture_output=True, text=True)
    assert "--confine-users" in said.stderr
    for address, seen in zip(ADDRESSES, [1, 0], strict=True):
        with tidepool.Client(address, identity=tmp_path / "user") as client:
            assert len(client.list_sandboxes()) == seen
    assert Sandbox.create("root", api_key=E2B_KEY).commands.run("echo a").stdout == "a\n"


def test_quota_of_sandboxes_holds_in_a_race_of_hosts(found, join, gateway):
    team = found("--sandboxes 3").team
    members = [join(team, at=n % 2) for n in range(8)]

    def create(number):
        return members[number].http.post(
            "/v1/sandboxes", json={"name": f"s{number}", "image": "root"}
        )

    with ThreadPoolExecutor(8) as pool:
        refusals = [answer for answer in pool.map(create, range(8)) if '"error"' in answer.text]
    assert ["quota_exceeded" in answer.text for answer in refusals] == [True] * 5
    member = members[0]
    first, second, _ = member.list_names("sandbox")
    with refused("quota"):
        member.cli("fork", first, "copy")
    with pytest.raises(Exception, match="quota"):
        Sandbox.create("root", api_key=member.token)
    member.cli("rollback --to @1", first)
    member.cli("sandbox sleep", second)
    member.cli("fork", first, "copy")
    with refused("quota"):
        member.cli("exec", second, "true")
    member.cli("sandbox rm copy")
    member.cli("exec", second, "true")
    assert member.cli("team show")["usage"]["sandboxes"] == 3


def test_quotas_of_cpus_memory_and_bytes(operator, found, join, tmp_path):
    near = found("--cpus 1.5 --memory 1GiB --stored 1MiB")
    far = join(near.team, at=1)
    assert near.cli("sandbox create a root --memory 512MiB")["limits"]["cpu_millis"] == 1000
    with refused("CPU"):
        far.cli("sandbox create b root --memory 512MiB")
    with refused("memory"):
        far.cli("sandbox create b root --memory 513MiB --cpus 0.5")
    for limit, quota in [("--memory 1025MiB", "memory"), ("--cpus 1.6", "CPU")]:
        with refused(quota):
            far.cli(f"sandbox resize a {limit}")
    far.cli("sandbox resize a --cpus 1.5")
    with refused("CPU"):
        far.cli("sandbox create b root --memory 512MiB --cpus 0.5")
    far.cli("sandbox resize a --cpus 1")
    with tarfile.open(tmp_path / "image.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("empty"), io.BytesIO())
    far.cli("image import tiny", tmp_path / "image.tar")
    near.cli("exec a -- sh -c", "head -c 2M /dev/urandom >/root/big")
    assert far.cli("team show")["usage"]["stored_bytes"] >= 2 << 20
    for words in ["sandbox create b root --memory 512MiB --cpus 0.5", "image tag tiny again"]:
        with refused("stored"):
            far.cli(words)
    far.cli("exec a rm /root/big")
    create = "sandbox create b root --memory 512MiB --cpus 0.5"
    wait_until("there is room again", lambda: far.cli(create))


def test_output_and_older_checkpoints_count_against_their_quotas(operator, found):
    member = found("--memory 200MiB --stored 3MiB")
    assert member.cli("sandbox create a root")["limits"]["memory_bytes"] == 200 << 20
    web, create = member.client.get("a"), "sandbox create b root"
    web.exec("head -c 2M /dev/zero; head -c 1M /dev/zero >&2")
    assert member.cli("team show")["usage"]["output_bytes"] == 3 << 20
    with refused("stored bytes .* recorded output"):
        member.cli(create)

    operator("team set --memory none --stored none --history 3MiB", member.team)
    for _ in range(3):
        web.exec("head -c 2M /dev/urandom >/root/big")
    assert member.cli("team show")["usage"]["history_bytes"] >> 20 == 4
    with refused("older checkpoints"):
        member.cli(create)
    older = [str(one["id"]) for one in member.cli("checkpoint list a")[:-1]]
    member.cli("checkpoint rm a", *older)
    wait_until("there is room again", lambda: member.cli(create))
    with refused("leave out --team"):
        operator("retention show --team", member.team)
    for words in (f"sandbox move a host-1 --team {member.team}", "sandbox move a host-1"):
        with refused(f"{member.team}~a"):
            operator(words)


def test_rate_of_requests_is_shared_by_all_hosts(found, join):
    near = found("--requests 1")
    assert near.http.get("/v1/sandboxes").status_code == 200
    refusal = join(near.team, at=1).http.get("/v1/sandboxes")
    assert refusal.status_code == 429 and "rate_limited" in refusal.text
    assert found().http.get("/v1/sandboxes").status_code == 200


def test_backup_returns_a_sandbox_to_its_team(operator, found, tmp_path):
    member = found()
    member.cli("image tag root mine")
    member.client.create("mine", name="web").exec(COUNTER)
    member.cli("sandbox sleep web")
    operator("backup create --location", tmp_path)
    member.cli("sandbox rm web --forget")
    member.cli("image rm mine")
    operator(f"backup restore {member.team}~web --location", tmp_path)
    assert member.client.get("web").exec(COUNT).text == "1\n"
    assert "tokens" not in str(operator("backup restore --no-start --location", tmp_path))
    member.cli("sandbox list")
