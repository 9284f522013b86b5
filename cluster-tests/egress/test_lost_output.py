"""Output that a sandbox prints while its daemon is away. This rig can kill a daemon alone."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from launcher import wait_until


def test_command_with_input_that_loses_output_is_masked(host, create):
    box = create("")
    wait = "touch /began; while [ -e /began ]; do sleep .1; done"
    script = f"cat; {wait}; head -c 3M /dev/zero; touch /done"

    def find_file(name):
        files = (Path(f"/proc/{pid}/root/{name}") for pid in host.list_pids())
        return next((file for file in files if file.exists()), None)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(box.exec, script, input="words")
        wait_until("the command has begun", lambda: find_file("began"))
        # A dump follows the input, and would leave the sandbox stopped. This turn comes after it.
        box.exec("true")
        host.kill_daemon()
        find_file("began").unlink()
        wait_until("the command has printed", lambda: find_file("done"))
        host.revive()
        result = running.result()
    assert result.truncated and result.masked
    assert "output_lost" in [incident.kind for incident in box.describe().mask]
