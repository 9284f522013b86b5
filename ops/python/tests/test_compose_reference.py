"""The services of generated projects see and do the same as under Docker.

TIDEPOOL_PROJECT_SEEDS=FIRST..END chooses other seeds.
"""

import json
import os
import shlex
import time
from functools import partial
from pathlib import Path

import pytest
from docker_engine import Docker
from generated_projects import Project

from tidepool import Client, Sandbox

DEFAULT_SEEDS = "0..50" if os.getenv("TIDEPOOL_LONG") == "1" else "0..2"
SEEDS = range(*map(int, os.getenv("TIDEPOOL_PROJECT_SEEDS", DEFAULT_SEEDS).split("..")))


class UnderDocker:
    def __init__(self, docker: Docker, project: Project) -> None:
        self.compose = partial(docker.run, "compose", "--project-directory", project.directory)

    def run(self, service: str, script: str, user: str | None = None) -> str:
        options = ["-T", *["--user", user] * bool(user)]
        return self.compose("exec", *options, service, "sh", "-c", script)

    def wait_for_last_start(self) -> None:
        """Docker refuses a command in a service that restarts."""
        deadline = time.monotonic() + 240
        while True:
            try:
                self.run("a", "test -e /report/a.ready")
                return
            except AssertionError:
                if time.monotonic() > deadline:
                    raise

    def stop(self, service: str) -> int:
        self.compose("stop", service)
        return json.loads(self.compose("ps", "--all", "--format=json", service))["ExitCode"]


class UnderTidepool:
    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox

    def run(self, service: str, script: str, user: str | None = None) -> str:
        done = self.sandbox.exec(["sh", "-c", script], service=service, user=user, timeout=240)
        assert done.code == 0, done
        return done.text

    def stop(self, service: str) -> int:
        return self.sandbox.stop_service(service).code


def wait_for(path: str) -> str:
    return f"until test -e /report/{path}; do sleep 0.1; done; "


def observe(engine: UnderDocker | UnderTidepool, project: Project) -> dict[str, object]:
    """The service `a` is always a server. It reads the reports, and is the last to be stopped."""
    seen, servers = {}, project.list_servers()
    engine.run("a", "".join(wait_for(f"{name}.ready") for name in project.services))
    for name in servers:
        # Here the name of a service is also its default host name, which needs no network.
        is_alone = "network_mode" in project.services[name]
        names = shlex.join(other for other in project.names if not (is_alone and other == name))
        seen[f"{name} looks"] = engine.run(name, f"/probe look {names}")
        engine.run(name, f"kill -USR2 1; {wait_for(f'{name}.signals')}", user="root")
    for name in reversed(list(project.services)[1:]):
        seen[f"{name} ends"] = engine.stop(name)
    seen["reports"] = engine.run("a", "grep '' /report/*", user="root")
    seen["a ends"] = engine.stop("a")
    return {key: str(value).splitlines() for key, value in seen.items()}


@pytest.mark.parametrize("seed", SEEDS)
def test_project_behaves_as_under_docker_also_in_a_fork_and_after_a_restore(
    client: Client, docker: Docker, tmp_path: Path, seed: int
) -> None:
    project = Project(seed, tmp_path / f"project-{seed}")
    for image, context in project.images.items():
        docker.run("buildx", "build", "--network=none", f"--tag={image}", context)
    judge = UnderDocker(docker, project)
    try:
        judge.compose("up", "--detach", "--no-build")
        judge.wait_for_last_start()
        expected = observe(judge, project)
    finally:
        judge.compose("down", "--volumes", "--timeout=0")

    with client.create(client.read_compose(project.directory)) as group:
        checkpoint = group.checkpoint()
        with group.fork() as fork:
            assert observe(UnderTidepool(group), project) == expected
            assert observe(UnderTidepool(fork), project) == expected
        group.rollback(checkpoint)
        assert observe(UnderTidepool(group), project) == expected
