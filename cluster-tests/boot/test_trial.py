"""`ops/try` under systemd. The machine has no compiler, so its checkout has a ready package."""

import shutil

from conftest import PACKAGES
from texts import CHECKOUT

READY_PARTS = {"package": 'cp /srv/trial/* "$5"', "rootfs": "echo /srv/image"}


def test_trial_is_installed_renewed_and_removed(cloud, tmp_path):
    (tmp_path / "ops").mkdir()
    for name in ("Cargo.lock", "ops/try", "ops/install", "ops/lib.sh"):
        shutil.copy(CHECKOUT / name, tmp_path / name)
    for name, line in READY_PARTS.items():
        (tmp_path / "ops" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "ops" / name).chmod(0o755)
    shared = {tmp_path: "/srv/checkout", PACKAGES / "trial": "/srv/trial"}
    machine = cloud.add_machine("trial", shared=shared)
    machine.boot(30)
    machine.wait_for_cloud_init()

    install = "/srv/checkout/ops/try --binaries /srv"
    read_daemon = "systemctl show --property MainPID tidepool-host"
    machine.run(install)
    machine.run("tidepool run -d --name kept debian sleep infinity")
    daemon = machine.run(read_daemon)
    machine.run(install)
    assert machine.run(read_daemon) != daemon
    assert machine.run("tidepool exec kept -- pgrep -cx sleep") == "1"

    machine.run("/srv/checkout/ops/try --remove")
    machine.run("test ! -e /var/lib/tidepool; test ! -e /usr/bin/tidepool-host")
    assert machine.try_script("pgrep -x 'sleep|tidepool-host'").stdout == ""
    machine.cut_power()
