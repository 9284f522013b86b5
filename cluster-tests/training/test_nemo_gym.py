"""NeMo Gym's sandboxes with the provider `e2b`, and the configuration that comes with it."""

import os
import subprocess
from pathlib import Path

from cluster import IMAGE, inject_fault

from rig import list_e2b_sandboxes

SHIPPED_CONFIG = "nemo_gym/sandbox/providers/e2b/configs/e2b.yaml"
CONFIG = f"""
sandbox:
  e2b:
    create:
      template_map:
        "debian:12": {IMAGE}
"""


def test_server_keeps_its_count_when_its_host_dies():
    Path("tidepool.yaml").write_text(CONFIG)
    python = Path(os.environ["TIDEPOOL_TEST_NEMO_GYM"], "bin/python")
    script = Path(__file__).with_name("nemo_rollout.py")
    command = [python, script, f"+config_paths=[{SHIPPED_CONFIG},tidepool.yaml]"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rollout:
        assert b"waiting\n" in rollout.stdout
        [name] = list_e2b_sandboxes()
        inject_fault(f"kill-host {name}")
        rollout.communicate(b"\n")
    assert rollout.returncode == 0
    assert Path("counts").read_text() == "41\n42\n"
    assert list_e2b_sandboxes() == []
