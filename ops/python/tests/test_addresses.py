"""Addresses of hosts: names in place of IP addresses, and malformed ones."""

import asyncio
from contextlib import closing, suppress

import pytest
from cluster import HOSTS, SOCKETS
from counter import PORT, ask_counter, start_counter

from tidepool import AsyncClient, Client, InvalidError


async def copy_bytes(reader, writer):
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.write_eof()


async def relay_to_host(reader, writer):
    host_reader, host_writer = await asyncio.open_connection(*HOSTS[0].split(":"))
    with closing(writer), closing(host_writer):
        await asyncio.gather(copy_bytes(reader, host_writer), copy_bytes(host_reader, writer))


async def test_host_name_leads_to_commands_and_ports(sandbox):
    def use_sandbox(address):
        with Client(address) as client:
            named = client.get(sandbox.id)
            start_counter(named)
            with named.forward_port(PORT) as port:
                return ask_counter(port, b"a")

    # localhost is the only name that every machine resolves.
    with closing(await asyncio.start_server(relay_to_host, "127.0.0.1")) as relay:
        port = relay.sockets[0].getsockname()[1]
        assert await asyncio.to_thread(use_sandbox, f"localhost:{port}") == b"1a"


@pytest.mark.parametrize("address", ["host-1:http", "host-1:70000", "", "https://a:1"])
def test_malformed_address_is_refused(address):
    with pytest.raises(InvalidError, match="neither HOST:PORT nor"):
        Client([address])


async def test_clients_spread_over_hosts_and_keep_the_order_of_sockets():
    async def find_first(addresses):
        async with AsyncClient(addresses) as client:
            return client._api.endpoints[0].address

    assert {await find_first(HOSTS) for _ in range(60)} == set(HOSTS)
    assert {await find_first([SOCKETS[0], *HOSTS]) for _ in range(10)} == {SOCKETS[0]}
