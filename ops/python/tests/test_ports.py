import os

from cluster import HOSTS, SOCKETS
from counter import PORT, ask_counter, start_counter

from tidepool import Client


def test_every_address_forwards_both_directions_to_their_end(sandbox):
    start_counter(sandbox)
    data = os.urandom(3_000_000)
    for number, address in enumerate(HOSTS + SOCKETS, 1):
        with Client(address) as client, client.get(sandbox.id).forward_port(PORT) as port:
            assert ask_counter(port, data) == b"%d" % number + data


def test_connection_without_a_server_is_closed(sandbox, caplog):
    with sandbox.forward_port(PORT) as port:
        assert ask_counter(port) == b""
    assert "status 404" in caplog.text
