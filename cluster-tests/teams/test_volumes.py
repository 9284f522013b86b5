"""The volumes of teams."""

import os

import pytest
import tidepool
from e2b import Volume

from conftest import refused
from launcher import wait_until


def test_volumes_belong_to_their_team_and_count_for_its_quota(operator, found, join, gateway):
    red, blue = found("--stored 2MiB"), found()
    for member in red, blue:
        member.client.create_volume("data").write("owner", member.team)
        assert member.list_names("volume") == ["data"]
    with pytest.raises((tidepool.InvalidError, tidepool.NotFoundError, tidepool.DeniedError)):
        blue.client.create("root", volumes={"/v": f"{red.team}~data:ro"})
    with blue.client.create("root", name="writer", volumes={"/v": "data"}) as writer:
        assert writer.describe().volumes[0].name == "data"
        # A change goes to the host of the writer, whichever host gets the request.
        for member in blue, join(blue.team, at=1):
            member.client.get_volume("data").write("host", member.address)
            assert writer.exec("cat /v/owner /v/host").text == blue.team + member.address
        assert blue.cli("volume show data")["writer"]["sandbox"] == "writer"

    reader = join(red.team, "--read-only")
    read_only = Volume.connect("data", api_key=reader.token)
    assert read_only.read_file("/owner") == red.team
    with pytest.raises(Exception, match="read"):
        read_only.write_file("/owner", "", force=True)

    red.client.get_volume("data").write("large", os.urandom(3 << 20))
    wait_until("it counts", lambda: red.cli("team show")["usage"]["stored_bytes"] >= 3 << 20)
    for line in ["volume create more", "volume write data more"]:
        with refused("stored"):
            red.cli(line, stdin="more")
    with refused("still has the volume"):
        operator("team rm", red.team)
    red.cli("volume rm data")
    operator("team rm", red.team)
