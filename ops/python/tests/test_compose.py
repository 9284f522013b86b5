"""Dockerfiles and Compose files as the sandbox of an inspect_ai task."""

from pathlib import Path

import inspect_ai
import pytest
from cluster import IMAGE
from inspect_ai.dataset import Sample
from inspect_ai.solver import Generate, Solver, TaskState, solver
from inspect_ai.util import sandbox

from tidepool.adapters.compose import Service, expand_text
from tidepool.adapters.inspect_ai import load_service

COMPOSE = """
services:
  web:
    build: {context: ., args: [FLAVOUR], network: none}
    command: sh -c 'echo $$GREETING >/tmp/ready; exec sleep 999'
    environment: {GREETING: "hello ${SAMPLE_METADATA_WHO}"}
    extra_hosts: ["depot:192.0.2.7"]
    healthcheck: {test: [CMD, test, -s, /tmp/ready]}
    working_dir: /srv
    network_mode: none
    init: true
x-quick-checks: true
"""


GROUP = f"""
services:
  db:
    image: {IMAGE}
    command: sh -c 'echo hidden >/secret; exec sleep 999'
    healthcheck: {{test: test -s /secret, start_period: 90s, start_interval: 0.1s}}
  agent: {{image: {IMAGE}, x-default: true}}
networks: {{default: {{internal: true}}}}
"""


@solver
def check_services() -> Solver:
    async def solve(state: TaskState, generate: Generate) -> TaskState:
        assert await sandbox("db").read_file("/secret") == "hidden\n"
        assert (await sandbox("db").exec(["cat", "/given"])).stdout == "for db"
        assert (await sandbox().exec(["getent", "hosts", "db"])).success
        assert not (await sandbox().exec(["test", "-e", "/secret", "-o", "-e", "/given"])).success
        return state

    return solve


def load_text(directory: Path, keys: str, rest: str = "") -> Service:
    (directory / "compose.yaml").write_text(f"services:\n  a: {{image: b, {keys}}}\n{rest}")
    return load_service(str(directory / "compose.yaml"), {})


def test_samples_run_in_the_sandboxes_of_their_files(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nARG FLAVOUR=plain\nENV KIND=$FLAVOUR")
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / ".env").write_text("FLAVOUR=mint")
    checks = {
        "Dockerfile": 'test "$KIND $(ls /sys/class/net)" = "plain lo"',
        "compose.yaml": 'test "$KIND $PWD $(cat /tmp/ready)" = "mint /srv hello ann" '
        "&& getent hosts depot",
    }
    samples = [
        Sample(
            name, metadata={"who": "ann"}, setup=check, sandbox=("tidepool", f"{tmp_path}/{name}")
        )
        for name, check in checks.items()
    ]
    task = inspect_ai.Task(samples, solver=[])
    [log] = inspect_ai.eval(task, model="mockllm/model", log_dir=str(tmp_path / "logs"))
    assert log.status == "success", log.error


def test_each_service_of_a_project_is_an_environment(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(GROUP)
    sample = Sample("", files={"db:/given": "for db"})
    config = ("tidepool", f"{tmp_path}/compose.yaml")
    task = inspect_ai.Task([sample], solver=check_services(), sandbox=config)
    [log] = inspect_ai.eval(task, model="mockllm/model", log_dir=str(tmp_path / "logs"))
    assert log.status == "success", log.error


def test_limits_networks_and_variables_mean_what_they_do_in_compose(tmp_path: Path) -> None:
    (tmp_path / "more").write_text("A=file\nB=file")
    keys = "mem_limit: 0.5gb, deploy: {resources: {limits: {cpus: '1.5'}}}, user: 0, ports: [80]"
    service = load_text(tmp_path, keys + ", env_file: more, environment: {B: no, C: 1:30, D: true}")
    assert service.ignored == ["ports"]
    assert service.create == {
        "cwd": None,
        "user": "0",
        "env": {"A": "file", "B": "no", "C": "1:30", "D": "true"},
        "network": True,
        "memory_bytes": 512 << 20,
        "cpus": 1.5,
        "pids": None,
    }
    for name, keys in [("default", ""), ("own", "networks: [own]")]:
        internal = load_text(tmp_path, keys, f"networks: {{{name}: {{internal: true}}}}")
        assert not internal.create["network"]
    text = "$A ${E:-${A}x} ${E-y}${N:+z} ${A+w} $$A $1"
    assert expand_text(text, {"A": "a", "E": ""}) == "a ax  w $A $1"


@pytest.mark.parametrize(
    ("keys", "rest", "words"),
    [
        ("privileged: true, volumes: ['/sys:/x']", "", "volumes: /sys, services.a.privileged"),
        ("network_mode: host", "", "network_mode: host"),
        ("deploy: {resources: {reservations: {devices: [{count: 1}]}}}", "", "devices"),
        ("build: {ssh: [default]}", "", "build.ssh"),
        ("user: '${NOBODY_SETS_THIS:?why}'", "", "NOBODY_SETS_THIS is not set: why"),
    ],
)
def test_unsupported_part_is_refused_by_name(
    tmp_path: Path, keys: str, rest: str, words: str
) -> None:
    with pytest.raises(ValueError, match=f"compose.yaml: .*{words}"):
        load_text(tmp_path, keys, rest)


def test_several_services_are_no_plain_service(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="several services: a, db"):
        load_text(tmp_path, "", "  db: {image: c}")
