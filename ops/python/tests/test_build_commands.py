"""The containers of a build: their mounts, their secrets and the limits of their user namespace."""

import hashlib
import socket
import subprocess
import tarfile
import threading
import uuid
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest
from cluster import HOSTS, IMAGE

from tidepool import BuildError, Client

MOUNTS = f"""FROM {IMAGE}
RUN --mount=type=secret,id=key,uid=7 --mount=type=secret,id=key,env=KEY \\
    --mount=type=cache,target=/deep/cache --mount=type=tmpfs,target=/fast,size=1m \\
    --mount=target=/src --mount=source=input,target=/own,rw <<END
#!/bin/sh -e
echo "shown $KEY"; test "$KEY" = "$(cat /run/secrets/key)"
stat -c %a:%u /run/secrets/key >/seen; cat /src/input >>/seen
echo kept >/deep/cache/entry; echo lost >/own; echo lost >/fast/file
if touch /src/new || head -c 2M /dev/zero >/fast/file; then exit 1; fi
setsid sleep 999 >/dev/null 2>&1 &
END
RUN --mount=type=cache,id=/deep/cache,target=/other cat /other/entry >>/seen && ! pgrep sleep
"""


def test_mounts_and_secrets_last_only_for_their_command(client: Client, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(MOUNTS)
    (tmp_path / "input").write_text(f"{tmp_path}\n")
    secret, log = uuid.uuid4().hex, []
    listing = ["tidepool", "sandbox", "list", "--json"]

    def watch(text: str) -> None:
        log.append(text)
        # Only a sandbox has a journal and checkpoints.
        assert b"build-" not in subprocess.check_output(listing)

    client.build_image("mounts", tmp_path, secrets={"key": secret}, on_log=watch)
    assert "shown ****" in "".join(log) and secret not in "".join(log)
    with client.create("mounts") as sandbox:
        seen = sandbox.exec("cat /seen; ls -d /deep /fast /src /own /other /run/secrets").text
    assert seen.split() == ["400:7", str(tmp_path), "kept"]

    again = ["tidepool", "image", "build", "mounts", tmp_path, "--secret", "id=key,env=PATH"]
    said = subprocess.run(again, check=True, capture_output=True, text=True).stderr
    assert said.count("from the cache") == 2


def test_limits_of_the_user_namespace_are_named(client: Client, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "release.tar", "w") as tar:
        for name, ids in {"a": (70_000, 5), "b": (5, 2**32 - 2), "c": (5, 6)}.items():
            member = tarfile.TarInfo(name)
            member.uid, member.gid = ids
            tar.addfile(member)
    steps = f"""FROM {IMAGE}
        RUN --mount=target=/mnt tar xf /mnt/release.tar && chgrp 8 c && mkfifo d
        RUN echo $(stat -c %u:%g a b c) ${{USER-none}}; mknod zero c 1 5 2>&1"""
    (tmp_path / "Dockerfile").write_text(steps)
    log: list[str] = []
    with pytest.raises(
        BuildError, match="line 3: .*mknod cannot make a device.*\n0:0 0:0 5:8 none"
    ):
        client.build_image("limits", tmp_path, cache=False, on_log=log.append)
    assert any(text.startswith("warning:") and "70000" in text for text in log)


def test_download_is_checked_and_reaches_only_what_a_sandbox_would(
    client: Client, tmp_path: Path
) -> None:
    (tmp_path / "a tool").write_text("payload")
    host, port = HOSTS[0].rsplit(":", 1)
    with socket.create_connection((host, int(port))) as to_host:
        address = to_host.getsockname()[0]
    server = HTTPServer((address, 0), partial(SimpleHTTPRequestHandler, directory=tmp_path))
    threading.Thread(target=server.serve_forever, daemon=True).start()

    def build(content: bytes, *options: str) -> str:
        checksum = f"--checksum=sha256:{hashlib.sha256(content).hexdigest()}"
        url = f"http://{address}:{server.server_port}/a%20tool?v=1"
        (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nADD {checksum} {url} /got/")
        command = ["tidepool", "image", "build", "fetched", tmp_path, "--network", *options]
        return subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ).stdout

    with server:
        try:
            assert "cannot fetch the URL" in build(b"payload")
            assert "has the checksum" in build(b"other", "--private-networks")
            assert "built fetched" in build(b"payload", "--private-networks")
        finally:
            server.shutdown()
    with client.create("fetched") as sandbox:
        assert sandbox.exec("stat -c '%n %a' /got/*; cat /got/*").text == "/got/a tool 600\npayload"
