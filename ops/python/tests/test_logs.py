import pytest
from cluster import IMAGE

from tidepool import InvalidError

MIB = 2**20


def test_log_is_followed_through_a_resize_until_the_stop(client):
    with client.create(IMAGE, memory_bytes=32 * MIB, disk_bytes=16 * MIB) as sandbox:
        sandbox.exec("echo first; mkfifo /in; while read -r line </in; do echo $line >&2; done &")
        entries = sandbox.follow_log()
        assert next(entries).data == b"first\n"
        sandbox.resize(memory_bytes=64 * MIB, disk_bytes=64 * MIB, cpus=1.5)
        sandbox.exec("fallocate -l 32M /big && rm /big && echo grown >/in", check=True)
        entry = next(entries)
        assert (entry.stream, entry.data) == ("stderr", b"grown\n")
        with pytest.raises(InvalidError, match="can only be raised"):
            sandbox.resize(memory_bytes=32 * MIB)
        sandbox.stop()
        assert list(entries) == []
        assert sandbox.read_log().text == "first\ngrown\n"
        assert sandbox.read_log(tail=1, key=entry.key).text == "grown\n"
