"""The image of the rollouts, and an environment in which no framework reports to its maker."""

import os
import shutil
import subprocess

import pytest
from cluster import IMAGE
from tidepool import Client

from rig import list_e2b_sandboxes

DOCKERFILE = f"""\
FROM {IMAGE}
COPY wheels /wheels
RUN python3 -m zipfile -e /wheels/uv-*.whl /uv && install /uv/*.data/scripts/uv /usr/local/bin \\
    && uv pip install --system --break-system-packages --no-index -f /wheels asciinema \\
    && rm -r /uv /wheels/uv-* && mkdir /empty \\
    && echo 'export UV_FIND_LINKS=/wheels UV_DEFAULT_INDEX=file:///empty' >/etc/profile.d/uv.sh
COPY scripts /tmp/vf-scripts
RUN . /etc/profile.d/uv.sh && for script in /tmp/vf-scripts/*; do \\
    uv sync --script $script -q --no-config --compile-bytecode || exit; done
"""
WITH_CLAUDE = """\
FROM tools
COPY . /var/tmp
RUN ln -s /var/tmp/vf-node/bin/curl /var/tmp/vf-claude-*/packages/node_modules/.bin/claude \\
    /usr/local/bin
"""
# Writes the programs of verifiers' harnesses under the names that they get in a sandbox.
WRITE_SCRIPTS = """
import hashlib, pathlib
from verifiers.v1.acp import ACP_SOURCE
from verifiers.v1.harnesses.utils.launch import CHAT_PROGRAM_SOURCE
for source in (ACP_SOURCE.encode(), CHAT_PROGRAM_SOURCE.encode()):
    pathlib.Path(f"{hashlib.sha256(source).hexdigest()}.py").write_bytes(source)
"""


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    context = tmp_path_factory.mktemp("image")
    shutil.copytree(os.environ["TIDEPOOL_TEST_WHEELS"], context / "wheels")
    (context / "Dockerfile").write_text(DOCKERFILE)
    (context / "scripts").mkdir()
    python = f"{os.environ['TIDEPOOL_TEST_VERIFIERS']}/bin/python"
    subprocess.run([python, "-c", WRITE_SCRIPTS], cwd=context / "scripts", check=True)
    subprocess.run(["tidepool", "image", "build", "tools", context], check=True)
    return "tools"


@pytest.fixture(scope="session")
def claude_image(image, tmp_path_factory):
    dockerfile = tmp_path_factory.mktemp("claude") / "Dockerfile"
    dockerfile.write_text(WITH_CLAUDE)
    build = ["tidepool", "image", "build", "claude", os.environ["TIDEPOOL_TEST_CLAUDE"]]
    subprocess.run([*build, "--file", dockerfile], check=True)
    return "claude"


@pytest.fixture(autouse=True)
def client():
    """Removes the sandboxes of a failed test, since each test takes any sandbox for its own."""
    with Client() as client:
        yield client
        for name in list_e2b_sandboxes():
            client.get(name).remove()


@pytest.fixture(autouse=True)
def isolate_framework(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in ["HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"]:
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("HARBOR_TELEMETRY", "0")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")
