"""A link with a delay, between the benchmark's network and a second one. It needs no netem."""

import fcntl
import os
import select
import struct
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

from benches.machine import now_ms, run
from launcher import isolate_network

NEAR_ADDRESS, FAR_ADDRESS = "192.0.2.1", "192.0.2.2"
DEVICE = "relay"
MTU = 9000
# The kernel drops packets beyond so many that the relay has not read.
QUEUE_PACKETS = 20_000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
IDLE_MS = 100


def open_device(address: str) -> int:
    """Makes a TUN device in the network of this thread. The device ends with its descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    run("ip", "address", "add", f"{address}/30", "dev", DEVICE)
    run("ip", "link", "set", DEVICE, "up", "mtu", str(MTU), "txqueuelen", str(QUEUE_PACKETS))
    return device


def open_far_end() -> tuple[int, int]:
    """Moves this thread into a new network. Returns descriptors of the network and its device."""
    isolate_network()
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY), open_device(FAR_ADDRESS)


class Relay:
    """Holds each packet for half of `round_trip_ms`. It keeps their order, and drops none."""

    def __init__(self, far_network: int) -> None:
        self.round_trip_ms = 0.0
        self.enter_far_network = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{far_network}"]
        self.stop = threading.Event()

    def pass_packets(self, near: int, far: int) -> None:
        # A relay that waits for a CPU would add a delay of its own.
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -15)
        held: deque[tuple[float, int, bytes]] = deque()
        while not self.stop.is_set():
            wait_ms = max(held[0][0] - now_ms(), 0) if held else IDLE_MS
            for source in select.select([near, far], [], [], wait_ms / 1000)[0]:
                due_ms = now_ms() + self.round_trip_ms / 2
                held.append((due_ms, far if source == near else near, os.read(source, MTU)))
            while held and held[0][0] <= now_ms():
                _, destination, packet = held.popleft()
                os.write(destination, packet)


@contextmanager
def run_relay() -> Iterator[Relay]:
    with ExitStack() as stack:
        with ThreadPoolExecutor(1) as passing_thread:
            network, far = passing_thread.submit(open_far_end).result()
        near = open_device(NEAR_ADDRESS)
        for descriptor in (network, far, near):
            stack.callback(os.close, descriptor)
        relay = Relay(network)
        thread = threading.Thread(target=relay.pass_packets, args=(near, far))
        thread.start()
        stack.callback(thread.join)
        stack.callback(relay.stop.set)
        yield relay
