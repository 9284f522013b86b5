"""Runs one of CPython's installed suites. Usage: cpython.py SUITE

Prints a JSON object with the outcome of each test, and the message if it did not pass.
"""

import json
import os
import subprocess
import sys
from xml.etree import ElementTree

# A limit for hangs, in seconds.
PATIENCE = 3600


def main() -> None:
    suite = f"test_{sys.argv[1]}"
    report = f"/tmp/{suite}.xml"
    command = [sys.executable, "-m", "test", f"--timeout={PATIENCE}", "--junit-xml", report, suite]
    with open(f"/tmp/{suite}.log", "w+", errors="replace") as log:
        code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        log.seek(0)
        outcomes = {suite: ("ended" if code in (0, 2) else f"exit {code}", log.read()[-2000:])}
    for case in ElementTree.parse(report).iter("testcase") if os.path.exists(report) else []:
        # A test with a failed subtest has no name in the report, and so is missing.
        if not (name := case.get("name")):
            continue
        marks = [(part.tag, part.text or "") for part in case if not part.tag.startswith("system-")]
        outcomes[name] = marks[0] if marks else ("passed", "")
    json.dump(outcomes, sys.stdout)


main()
