"""The cluster that `tidepool-test-cluster` runs, and its faults."""

import os
import socket
import struct

import pytest

IMAGE = "small"
SOCKETS = os.environ["TIDEPOOL_TEST_SOCKETS"].split(",")
HOSTS = os.environ["TIDEPOOL_HOSTS"].split(",")

long = pytest.mark.skipif(os.getenv("TIDEPOOL_LONG") != "1", reason="needs TIDEPOOL_LONG=1")


def kill_sandbox(sandbox):
    inject_fault(f"kill-sandbox {sandbox.name}")


def kill_host(sandbox):
    inject_fault(f"kill-host {sandbox.name}")


def find_daemon(path):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return struct.unpack("3i", credentials)[0]


def inject_fault(line):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["TIDEPOOL_TEST_FAULTS"])
        connection.sendall(f"{line}\n".encode())
        assert connection.makefile().readline() == "ok\n"
