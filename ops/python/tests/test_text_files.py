"""The client reads text files as UTF-8, and refuses every other file by name."""

import io
import tarfile

import pytest

from tidepool import AsyncClient, InvalidError
from tidepool.build_context import pack_context

UNREADABLE = ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be", "latin-1"]


@pytest.fixture
async def lone_client(tmp_path):
    """A client without a host, so a file has to be refused before any request."""
    async with AsyncClient(str(tmp_path / "absent.sock"), retry_for=0) as client:
        yield client


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_ignore_file_in_utf_8_excludes_its_paths(tmp_path, encoding, line_end):
    (tmp_path / ".dockerignore").write_text("clé\n.*\n", encoding, newline=line_end)
    for name in ["clé", "kept"]:
        (tmp_path / name).touch()
    archive = io.BytesIO()
    pack_context(tmp_path, tmp_path / "Dockerfile", archive)
    with tarfile.open(fileobj=io.BytesIO(archive.getvalue())) as tar:
        assert tar.getnames() == ["kept"]


@pytest.mark.parametrize("encoding", UNREADABLE)
@pytest.mark.parametrize("name", [".dockerignore", "Dockerfile.dockerignore", "Dockerfile"])
async def test_build_refuses_an_unreadable_file(lone_client, tmp_path, name, encoding):
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    (tmp_path / name).write_text("clé\n" if encoding == "latin-1" else "key\n", encoding)
    with pytest.raises(InvalidError, match=f"/{name} is not text in UTF-8"):
        await lone_client.build_image("app", tmp_path)


async def test_build_refuses_lines_that_end_in_cr_alone(lone_client, tmp_path):
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    (tmp_path / ".dockerignore").write_bytes(b"# Keys.\rkey\r")
    with pytest.raises(InvalidError, match=r"/\.dockerignore end in CR alone"):
        await lone_client.build_image("app", tmp_path)


@pytest.mark.parametrize("encoding", UNREADABLE)
async def test_project_refuses_an_unreadable_file(lone_client, tmp_path, encoding):
    (tmp_path / "compose.yaml").write_text("# é" if encoding == "latin-1" else "a: b", encoding)
    with pytest.raises(InvalidError, match=r"/compose\.yaml is not text in UTF-8"):
        await lone_client.read_compose(tmp_path)
