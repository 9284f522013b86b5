"""A new user's way through the packages. `test-install` runs it in a fresh Debian root.

That root has no systemd, so this script starts the daemon as the installed unit says.
"""

import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

LOG = Path("/root/host.log")
NOTIFY_SOCKET = "/run/notify"
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
ENABLED_UNITS = Path("/etc/systemd/system/multi-user.target.wants")
APT = "DEBIAN_FRONTEND=noninteractive apt -qq -y -o APT::Sandbox::User=root"

# Its count of requests is only in its memory. It listens before the command ends.
SERVER = """
import itertools, os, socket
server = socket.create_server(("127.0.0.1", 8000))
if os.fork() == 0:
    os.closerange(0, 3)
    for count in itertools.count(1):
        with server.accept()[0] as client:
            client.sendall(b"%d" % count)
"""
CLIENT = "import socket; print(socket.create_connection(('127.0.0.1', 8000)).recv(9).decode())"


def run(script: str, *arguments: str) -> str:
    """Runs a shell script that must succeed, and returns its output."""
    command = ["bash", "-ec", script, "bash", *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{script}\nended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def expect(subject: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{subject}: expected {wanted!r}, found {found!r}")
    print(f"ok: {subject}", file=sys.stderr)


def run_python(code: str) -> str:
    return run('tidepool exec web -- python3 -c "$1"', code)


def wait_until_ready(daemon: subprocess.Popen[bytes], manager: socket.socket) -> None:
    manager.settimeout(1)
    while daemon.poll() is None:
        try:
            if b"READY=1" in manager.recv(4096):
                return
        except TimeoutError:
            continue
    sys.exit(f"the daemon ended with {daemon.returncode}")


@contextmanager
def run_service(prefix: str) -> Iterator[None]:
    """Runs the host's unit, with a network of its own. After a failure, removes all sandboxes."""
    unit = Path(prefix, "lib/systemd/system/tidepool-host.service").read_text()
    (command,) = re.findall(r"^ExecStart=(.*)$", unit, re.MULTILINE)
    Path(NOTIFY_SOCKET).unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, LOG.open("a") as log:
        manager.bind(NOTIFY_SOCKET)
        daemon = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", f"ip link set lo up && exec {command}"],
            env={"PATH": SERVICE_PATH, "NOTIFY_SOCKET": NOTIFY_SOCKET},
            cwd="/",
            stderr=log,
        )
        try:
            wait_until_ready(daemon, manager)
            yield
        except BaseException:
            print(LOG.read_text()[-4000:], file=sys.stderr)
            run("for name in web box copy own; do tidepool sandbox rm $name || true; done")
            raise
        finally:
            daemon.terminate()
            daemon.wait()


def use_package() -> dict[str, float]:
    """Returns the seconds from the start of the installation to the end of each step."""
    began, seconds = time.monotonic(), {}

    def note_step(name: str) -> None:
        seconds[name] = round(time.monotonic() - began, 1)

    run(f"{APT} install ./tidepool.deb")
    note_step("installed")
    with run_service("/usr"):
        note_step("ready")
        run("tidepool image import small ./debian")
        note_step("imported")
        run("tidepool sandbox create web --image small")
        run_python(SERVER)
        expect("the server answers", run_python(CLIENT), "1")
        run("tidepool restore --force web")
        expect("the restored server counts on", run_python(CLIENT), "2")
        note_step("restored")

        section = Path("README.md").read_text().split("## A first session")[1]
        session = section.split("```")[1].removeprefix("sh")
        expect("the README's server answers", "b'hello\\n'" in run(session), True)
        run("tidepool sandbox rm web copy")
    return seconds


def use_vm_package() -> None:
    run(f"{APT} install ./tidepool-vm.deb")
    run("""echo 'vm-accelerator = "tcg"' >>/etc/tidepool/host.toml""")
    with run_service("/usr"):
        run("tidepool sandbox create own --image small --isolation vm")
        expect(
            "a microVM has its own kernel", "cloud" in run("tidepool exec own -- uname -r"), True
        )
        run("tidepool sandbox rm own")


def check_installed_files() -> None:
    enabled = [unit.name for unit in ENABLED_UNITS.glob("tidepool*")]
    expect("only the host is enabled", enabled, ["tidepool-host.service"])
    expect("the log has no colour codes", "\x1b" in LOG.read_text(), False)
    expect("no file has changed", run("dpkg --verify tidepool"), "")
    for name in ["tidepool", "tidepool-host", "tidepool-store"]:
        run(f"zgrep -q SYNOPSIS /usr/share/man/man1/{name}.1.gz")
        run(f". /usr/share/bash-completion/completions/{name}; complete -p {name}")


def use_tarball_after_purge() -> None:
    run(f"{APT} purge tidepool")
    left = run("find /usr /etc -iname '*tidepool*'")
    expect("a purge leaves no file in /usr and /etc", left, "")
    run("tar -C /usr/local -xf tidepool.tar.gz")
    run("install -D -m 600 -t /etc/tidepool /usr/local/share/tidepool/host.toml")
    with run_service("/usr/local"):
        run("tidepool restore web")
        expect("the state has outlived the package", run_python(CLIENT), "3")
        run("tidepool sandbox rm web")


def main() -> None:
    run(f"{APT} update")
    seconds = use_package()
    check_installed_files()
    if Path("tidepool-vm.deb").exists():
        use_vm_package()
    use_tarball_after_purge()
    print(json.dumps({"passed": True, "seconds": seconds}))


if __name__ == "__main__":
    main()
