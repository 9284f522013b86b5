"""Masks a sandbox behind the back of its adapter. Harbor's Python imports this module too."""

from tidepool import Client
from tidepool.blocking import wait_for

REASON = "the test has masked it"


def mask_sandbox(sandbox):
    incident = {"kind": "host_freeze", "masked": True, "message": REASON}
    with Client() as client:
        wait_for(client._inner._api.call("POST", f"sandboxes/{sandbox.id}/mask", json=incident))
