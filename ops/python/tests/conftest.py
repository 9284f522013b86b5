"""Fixtures and settings that pytest gives to all tests here."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from cluster import IMAGE
from docker_engine import BASE, pack_base, run_docker

from tidepool import AsyncClient, Client


def pytest_configure(config):
    """Gives the harnesses an empty home before they are imported."""
    home = tempfile.TemporaryDirectory()
    config.add_cleanup(home.cleanup)
    for name in ["HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"]:
        os.environ[name] = home.name
    os.environ.update(
        HARBOR_TELEMETRY="0",
        INSPECT_DISPLAY="none",
        LITELLM_LOCAL_MODEL_COST_MAP="True",
        OPENAI_AGENTS_DISABLE_TRACING="1",
    )


def pytest_collection_modifyitems(items):
    """Kills hosts last: a dead one costs every new client a time-out."""
    items.sort(key=lambda item: item.path.name == "test_failover.py")


@pytest.fixture(scope="session")
def client():
    with Client() as client:
        yield client


@pytest.fixture
async def async_client():
    async with AsyncClient() as client:
        yield client


@pytest.fixture
def sandbox(client):
    with client.create(IMAGE, cwd="/code") as sandbox:
        yield sandbox


@pytest.fixture(scope="session")
def docker():
    """A Docker engine, which shares the image `BASE` with the cluster."""
    with tempfile.TemporaryDirectory() as directory, run_docker(Path(directory)) as docker:
        base = pack_base(Path(directory))
        docker.import_base(base)
        subprocess.check_output(["tidepool", "image", "import", BASE, base, "--replace"])
        yield docker
