"""Runs one of CPython's installed suites. Usage: cpython.py SUITE

Prints a JSON object with the outcome of each test, and the message if it did not pass.
"""

import faulthandler
import json
import os
import signal
import sys
import tempfile
import unittest

from test import support

# A limit for hangs, in seconds.
PATIENCE = 3600
outcomes = {}


class Result(unittest.TestResult):
    def addSuccess(self, test):
        outcomes[test.id()] = "passed", ""


def main():
    suite, report = f"test_{sys.argv[1]}", os.fdopen(os.dup(1), "w")
    os.chdir(tempfile.mkdtemp())
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for fd in 1, 2:
        os.dup2(os.open(f"/tmp/{suite}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), fd)
    faulthandler.dump_traceback_later(PATIENCE, exit=True)
    # runc passes it on if its caller ignores this signal.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Without a list, tests would use the network.
    support.use_resources = []
    result = unittest.defaultTestLoader.loadTestsFromName(f"test.{suite}").run(Result())
    for kind in "errors", "failures", "skipped":
        outcomes.update((test.id(), (kind, text)) for test, text in getattr(result, kind))
    json.dump({suite: ("ended", ""), **outcomes}, report)
    report.close()
    os._exit(0)


main()
