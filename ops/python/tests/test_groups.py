"""Commands, files and ports of the services of a group."""

from pathlib import Path

import httpx
import pytest
from cluster import IMAGE

from tidepool import Client, InvalidError

PROJECT = f"""
services:
  client: {{image: {IMAGE}}}
  web:
    image: {IMAGE}
    command: python3 -m http.server 8000 --directory /srv
    healthcheck: {{test: [CMD, bash, -c, ": </dev/tcp/web/8000"], interval: 0.3s, retries: 300}}
"""


def test_requests_reach_the_service_that_they_name(client: Client, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(PROJECT)
    with client.create(client.read_compose(tmp_path)) as group:
        group.files.in_service("web").as_user("root").write("/srv/note", "hello")
        assert group.exec("cat /srv/note -", service="web", input="!").text == "hello!"
        with pytest.raises(FileNotFoundError):
            group.files.read("/srv/note")
        with group.forward_port(8000, service="web") as port:
            assert httpx.get(f"http://127.0.0.1:{port}/note", trust_env=False).text == "hello"
        assert group.stop_service("web").code == 143
        assert group.start_service("web").is_running
        assert [service.name for service in group.list_services()] == ["client", "web"]
        with pytest.raises(InvalidError, match="its services are client, web"):
            group.exec("true", service="absent")
