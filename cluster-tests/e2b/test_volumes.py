"""E2B's volumes: their own files, and their mounts in sandboxes."""

import os
import uuid

import httpx
import pytest
from e2b import NotFoundException, Sandbox, Volume


@pytest.fixture
def volume():
    made = Volume.create(f"v-{uuid.uuid4().hex}")
    yield made
    Volume.destroy(made.volume_id)


def test_files_of_a_volume_without_a_sandbox(volume):
    assert volume.name in [listed.name for listed in Volume.list()]
    with pytest.raises(NotFoundException):
        volume.write_file("/a/b/f", "text")
    volume.make_dir("/a/b", force=True)
    large = os.urandom(3 << 20)
    written = volume.write_file("/a/b/f", large, mode=0o640)
    assert (written.name, written.size, written.mode) == ("f", len(large), 0o640)
    with pytest.raises(Exception, match="exists"):
        volume.write_file("/a/b/f", "text", force=False)
    assert Volume.connect(volume.volume_id).read_file("/a/b/f", format="bytes") == large
    assert volume.update_metadata("/a/b/f", uid=7).uid == volume.get_info("/a/b/f").uid == 7
    assert [entry.path for entry in volume.list("/a", depth=2)] == ["/a/b", "/a/b/f"]
    volume.remove("/a")
    assert not volume.exists("/a/b")

    # The token of a removed volume does not open the next one of its name.
    assert Volume.destroy(volume.volume_id) and not Volume.destroy(volume.volume_id)
    url = f"{os.environ['E2B_VOLUME_API_URL']}/volumecontent/{volume.volume_id}/dir?path=/"
    tokens = [Volume.create(volume.name).token, volume.token, "wrong"]
    answers = [httpx.get(url, headers={"Authorization": f"Bearer {token}"}) for token in tokens]
    assert [answer.status_code for answer in answers] == [200, 401, 401]


def test_volume_outlives_its_writer(create, volume):
    volume.write_file("/task", "1\n")
    box = create(volume_mounts={"/mnt/data": volume})
    assert box().get_info().volume_mounts == [{"name": volume.name, "path": "/mnt/data"}]
    box().commands.run("echo 2 >>/mnt/data/task")
    assert volume.read_file("/task") == "1\n2\n"
    with pytest.raises(Exception, match="is the writer"):
        Sandbox.create("small", volume_mounts={"/mnt/data": volume})
    box.sandbox.kill()
    with Sandbox.create("small", volume_mounts={"/in": f"{volume.name}:ro"}) as reader:
        assert reader.files.read("/in/task") == "1\n2\n"
    with Sandbox.create("small", volume_mounts={"/out": volume}) as writer:
        volume.write_file("/more", "3")
        assert writer.files.read("/out/more") == "3"
