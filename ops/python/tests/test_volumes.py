import os

import pytest
from cluster import IMAGE

from tidepool import AttachedVolume, ConflictError, NotFoundError


def test_verifier_reads_what_the_agent_wrote(client, tmp_path):
    volume, large = client.create_volume("results"), os.urandom(3 << 20)
    (tmp_path / "in").write_bytes(large)
    assert volume.upload(tmp_path / "in", "task/large").bytes == len(large)
    with client.create(IMAGE, volumes={"/out": "results"}) as agent:
        assert agent.describe().volumes == (AttachedVolume("results", "/out", "write"),)
        assert volume.describe().writer == agent.name
        volume.write("task/run", "echo done", mode=0o755)
        agent.exec("/out/task/run >/out/report", check=True)
        with pytest.raises(ConflictError) as refusal:
            client.create(IMAGE, volumes={"/out": "results"})
        assert refusal.value.reason == "volume_in_use"
        mounts = {"volumes": {"/in": "results:ro"}, "image_mounts": {"/tools": IMAGE}}
        with client.create(IMAGE, **mounts) as verifier:
            assert verifier.exec("/tools/bin/cat /in/report").text == "done\n"
    volume.download("task/large", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == large
    for _ in range(2):
        volume.remove_path("task")
    assert [entry.path for entry in client.get_volume("results").list()] == ["/report"]
    assert [(info.name, info.bytes) for info in client.list_volumes()] == [("results", 5)]
    volume.remove()
    with pytest.raises(NotFoundError):
        volume.remove_path("task")
