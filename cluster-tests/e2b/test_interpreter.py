"""E2B's code interpreter, with its real server. `test --help` says how to provide that."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from e2b_code_interpreter import Sandbox

from conftest import Victim

SOURCE = os.getenv("TIDEPOOL_TEST_INTERPRETER")
BUILD = Path(__file__).parents[2] / "ops/e2b/code_interpreter.py"


@pytest.mark.skipif(not SOURCE, reason="needs a checkout: ops/test --long interpreter")
def test_run_code_keeps_its_variables_over_the_death_of_its_host():
    wheels = os.environ["TIDEPOOL_TEST_INTERPRETER_WHEELS"]
    options = ["--image", "small", "--wheels", wheels]
    subprocess.run([sys.executable, BUILD, SOURCE, *options], check=True)
    with Sandbox.create(timeout=3600, envs={"COLOUR": "teal"}) as sandbox:
        drawn = sandbox.run_code("import os, random; x = random.random(); x").text
        sandbox.run_code("shade=dark", language="bash")
        Victim(sandbox, has_faults=True).suffer("kill-host")
        assert float(sandbox.run_code("x").text) == float(drawn)
        assert sandbox.run_code("echo $shade", language="bash").logs.stdout == ["dark\n"]
        assert sandbox.run_code("print(os.environ['COLOUR'])").logs.stdout == ["teal\n"]
        plot = sandbox.run_code("import matplotlib.pyplot as p; p.plot([1, 2]); p.show()")
        assert plot.results[0].png and plot.results[0].chart.type == "line"
        assert sandbox.run_code("1 / 0").error.name == "ZeroDivisionError"
        assert sandbox.run_code("1", language="javascript").error.name == "NotInstalled"
