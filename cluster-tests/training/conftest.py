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
"""


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    context = tmp_path_factory.mktemp("image")
    shutil.copytree(os.environ["TIDEPOOL_TEST_WHEELS"], context / "wheels")
    (context / "Dockerfile").write_text(DOCKERFILE)
    subprocess.run(["tidepool", "image", "build", "tools", context], check=True)
    return "tools"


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
