"""Compose projects with several services, through the client and the command line."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from cluster import IMAGE, SOCKETS

from tidepool import Client, InvalidError

PROJECT = f"""
services:
  app:
    image: own
    command: cp /state/ready /seen
    depends_on: {{db: {{condition: service_healthy}}}}
    volumes: ['state:/state:ro', ./data:/data]
    secrets: [token, key]
  db:
    image: own
    build: {{context: db, network: none}}
    volumes: [state:/state, ./link/new:/out]
  extra:
    image: {IMAGE}
    profiles: [more]
    environment: [WHO]
    depends_on: {{broken: {{condition: service_completed_successfully, required: false}}}}
  broken: {{image: {IMAGE}, profiles: [more], command: sh -c 'echo no luck; exit 3'}}
  looping:
    image: {IMAGE}
    profiles: [more]
    command: sh -c 'mkdir /first && exit 1; mkdir /second; exec sleep 999'
    restart: always
    healthcheck: {{test: test -d /second, retries: 999}}
x-quick-checks: true
volumes: {{state: }}
secrets: {{token: {{environment: WHO}}, key: {{file: link/old}}}}
"""
DOCKERFILE = f"""FROM {IMAGE}
HEALTHCHECK --interval=1m CMD test -s /state/ready
CMD sleep 0.3; echo written >/out/file; echo yes >/state/ready; exec sleep 999
"""
CHECK = "until test -s /seen; do sleep 0.1; done; cat /seen /data/new/file /data/old /run/secrets/*"


def write_project(directory: Path) -> None:
    files = {"compose.yaml": PROJECT, "db/Dockerfile": DOCKERFILE, "data/old": "old\n"}
    for name, text in (files | {"who.env": "WHO='$ann'"}).items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (directory / "link").symlink_to("data")


def test_client_builds_copies_and_waits_for_the_check_of_an_image(
    client: Client, tmp_path: Path
) -> None:
    write_project(tmp_path)
    project = client.read_compose(tmp_path, variables={"WHO": "bob"})
    assert (project.services, project.wants_network) == (["app", "db"], True)
    with client.create(project) as sandbox:
        assert sandbox.exec(CHECK, timeout=60).text == "yes\nwritten\nold\nold\nbob"
        assert sandbox.exec("test -e /run/secrets/token", service="db").code == 1
    assert not (tmp_path / "data/new").exists()


def test_command_line_takes_profiles_and_env_files(client: Client, tmp_path: Path) -> None:
    write_project(tmp_path)
    command = ["tidepool", "--socket", SOCKETS[0]]
    command += "sandbox create project --compose . --profile more --env-file who.env --json".split()
    env = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    assert b"data/new does not exist, so its bind is an empty directory" in done.stderr
    assert b'service broken has ended with code 3; its last output: "no luck"' in done.stderr
    assert b"service looping has failed and restarts" in done.stderr
    with client.get(json.loads(done.stdout)["id"]) as sandbox:
        assert sandbox.exec(CHECK, timeout=60).text == "yes\nwritten\nold\nold\n$ann"
        assert sandbox.exec("printenv WHO", service="extra").text == "$ann\n"


LIKE_DOCKER = f"""
services:
  proxy:
    image: {IMAGE}
    entrypoint: [""]
    command: sleep 999
    volumes: [static:/etc/apt]
    depends_on: {{app: {{condition: service_healthy}}}}
  app:
    build: {{context: ., network: none}}
    entrypoint: []
    volumes: [static:/code]
volumes: {{static: }}
"""
APP = f"""FROM {IMAGE}
RUN mkdir /code && touch /code/own
STOPSIGNAL SIGUSR1
HEALTHCHECK --start-period=1m --interval=1h --start-interval=100ms CMD true
ENTRYPOINT ["false"]
CMD ["sleep", "999"]
"""


def test_services_start_and_stop_as_under_docker(client: Client, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(LIKE_DOCKER)
    (tmp_path / "Dockerfile").write_text(APP)
    with client.create(client.read_compose(tmp_path)) as group:
        assert group.exec("ls /etc/apt").text.split() == ["own"]
        assert group.stop_service("app").code == 128 + signal.SIGUSR1


def test_host_reads_none_of_its_own_files_and_variables(client: Client, tmp_path: Path) -> None:
    # The hosts run on this machine, so they could open the real file.
    path, env = tmp_path / "compose.yaml", tmp_path / "vars"
    path.write_text("services: {a: {image: b, env_file: vars, environment: [PATH]}}")
    env.write_text("FROM=disk")
    project = client.read_compose(path, variables={}, texts={env: "FROM=client"})
    assert project.group["services"][0]["env"] == ["FROM=client", "TIDEPOOL_UNSET=PATH"]


@pytest.mark.parametrize(
    ("source", "words"),
    [("pipe", "a pipe or a device"), ("gone", "does not exist")],
)
def test_bind_that_cannot_be_copied_is_named(
    client: Client, tmp_path: Path, source: str, words: str
) -> None:
    os.mkfifo(tmp_path / "pipe")
    mount = f"{{type: bind, source: {source}, target: /x}}"
    (tmp_path / "compose.yaml").write_text(
        f"services: {{a: {{image: {IMAGE}, volumes: [{mount}]}}}}"
    )
    with pytest.raises(InvalidError, match=f"{source}.*{words}"):
        client.create(client.read_compose(tmp_path))


def test_bind_may_be_as_large_as_the_disk(client: Client, tmp_path: Path) -> None:
    with (tmp_path / "large").open("wb") as file:
        file.seek(65 << 20)
        file.write(b"end")
    os.chown(tmp_path / "large", 7, 8)
    (tmp_path / "compose.yaml").write_text(
        f"services: {{a: {{image: {IMAGE}, volumes: ['.:/x']}}}}"
    )
    command = ["tidepool", "--socket", SOCKETS[0], "sandbox", "create", "large", "--compose=."]
    subprocess.run(command, cwd=tmp_path, check=True)
    with client.get("large") as first, client.create(client.read_compose(tmp_path)) as second:
        for group in [first, second]:
            assert group.exec("stat -c %u:%g /x/large; tail -c 3 /x/large").text == "7:8\nend"
    with pytest.raises(InvalidError, match="binds have 66 MiB, and the disk has 32 MiB"):
        client.create(client.read_compose(tmp_path), disk_bytes=32 << 20)
