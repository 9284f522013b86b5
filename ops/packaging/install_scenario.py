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
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

from scenario_steps import (
    CLIENT,
    expect,
    expect_refusal,
    restore_counting_server,
    run,
    run_first_session,
    run_python,
)

LOG = Path("/root/host.log")
NOTIFY_SOCKET = "/run/notify"
SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
ENABLED_UNITS = Path("/etc/systemd/system/multi-user.target.wants")
APT = "DEBIAN_FRONTEND=noninteractive apt -qq -y -o APT::Sandbox::User=root"
INSTALL = "sh packages/install.sh"
DEB = "packages/tidepool_*.deb"
TARBALL = "packages/tidepool-*.tar.gz"
CONFIG = Path("/etc/tidepool/host.toml")
WRONG_DIGEST = "0" * 64
TRAINER = """
import tidepool
with tidepool.Client() as client, client.create("debian") as sandbox:
    print(sandbox.exec("expr 6 '*' 7").text)
"""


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


@contextmanager
def serve_packages() -> Iterator[str]:
    """Yields the URL of the directory with the packages."""
    handler = partial(SimpleHTTPRequestHandler, directory="packages")
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def expect_no_files(subject: str) -> None:
    expect(f"{subject} leaves no file", run("find /usr /etc /var/tmp -iname '*tidepool*'"), "")


def refuse_bad_files() -> None:
    expect_refusal(INSTALL, "name a package", 2)
    expect_refusal(f"{INSTALL} {DEB} --sha256", "needs a digest", 2)
    expect_refusal(f"{INSTALL} {DEB} --sha256 ''", "64 hexadecimal digits", 2)
    expect_refusal(f"{INSTALL} {DEB} {TARBALL} --sha256 {WRONG_DIGEST}", "once for each", 2)
    expect_refusal(f"{INSTALL} {DEB} --sha256 {WRONG_DIGEST}", f"{WRONG_DIGEST} is expected")
    expect_refusal(f"{INSTALL} missing.deb", "cannot read the package missing.deb")
    expect_refusal(f"{INSTALL} packages/*.tgz", "neither a Debian package of Tidepool")
    expect_refusal(f"{INSTALL} {DEB} {DEB}", "second package of its kind")
    expect_refusal(f"{INSTALL} {DEB} {TARBALL}", "cannot be installed together")
    expect_refusal(f"runuser -u nobody -- sh -s {DEB} <packages/install.sh", "needs root")

    run(f"mkdir 'cut off' && cp {DEB} 'cut off' && truncate -s 1M 'cut off'/*.deb")
    install_damaged = f"{INSTALL} 'cut off'/*.deb"
    expect_refusal(install_damaged, "cannot read cut off/SHA256SUMS")
    run("touch 'cut off/SHA256SUMS'")
    expect_refusal(install_damaged, "has no line for tidepool_")
    run("cp packages/SHA256SUMS 'cut off'")
    expect_refusal(install_damaged, "has the digest")
    expect_no_files("a refusal")


def use_package() -> dict[str, float]:
    """Returns the seconds from the start of the installation to the end of each step."""
    began, seconds = time.monotonic(), {}

    def note_step(name: str) -> None:
        seconds[name] = round(time.monotonic() - began, 1)

    run(f"{INSTALL} {DEB}")
    note_step("installed")
    with run_service("/usr"):
        note_step("ready")
        run("tidepool image import debian ./debian")
        note_step("imported")
        restore_counting_server()
        note_step("restored")

        run_first_session("after an installation from a file")
        use_wheel()
        run("tidepool sandbox rm web")
    return seconds


def use_wheel() -> None:
    run(f"{APT} install python3-venv && python3 -m venv venv")
    run("venv/bin/pip install --no-index --find-links wheels packages/*manylinux*.whl")
    activate = ". venv/bin/activate"
    command = run(f"{activate}; command -v tidepool")
    expect("the wheel has the command line", command, "/root/venv/bin/tidepool")
    run_first_session("with the wheel", activate)
    expect("the wheel has the client", run('venv/bin/python -c "$1"', TRAINER), "42")
    run("venv/bin/pip install --no-index --force-reinstall --no-deps packages/*-any.whl")
    expect("the pure wheel has no program", Path("venv/bin/tidepool").exists(), False)
    expect("the pure wheel has the client", run('venv/bin/python -c "$1"', TRAINER), "42")


def use_vm_package() -> None:
    run(f"{INSTALL} {DEB} packages/tidepool-vm_*.deb")
    run("""echo 'vm-accelerator = "tcg"' >>/etc/tidepool/host.toml""")
    with run_service("/usr"):
        run("tidepool sandbox create own --image debian --isolation vm")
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


def purge_package() -> None:
    run(f"{APT} purge tidepool")
    expect_no_files("a purge")


def use_package_from_url(directory_url: str) -> None:
    """Installs as cloud-init does: without a terminal, and after the configuration is written."""
    url = f"{directory_url}/{run(f'basename {DEB}')}"
    expect_refusal(f"{INSTALL} {url}", "needs curl or wget")
    for downloader in ["wget", "curl"]:
        run(f"{APT} install {downloader}")
        expect_refusal(f"{INSTALL} {url}.missing", "cannot read the package")
        signed = f"{INSTALL} '{url}?signature=secret' --sha256 {WRONG_DIGEST}"
        error = expect_refusal(signed, f"has the digest {run(f'sha256sum {DEB}')[:64]}")
        expect("an error hides the URL's query", "secret" in error, False)
    expect_no_files("a refused download")

    CONFIG.parent.mkdir()
    CONFIG.write_text('host-name = "written-before"\n')
    run(f"curl -fsS {directory_url}/install.sh | sh -s {url}")
    with run_service("/usr"):
        expect("the configuration is kept", "written-before" in run("tidepool status"), True)
        run_first_session("after an installation from a URL")
    expect_refusal(f"{INSTALL} {TARBALL}", "would hide the installed Debian package")


def use_tarball() -> None:
    run(f"{INSTALL} --sha256 {run(f'sha256sum {TARBALL}')[:64]} {TARBALL}")
    expect_refusal(f"{INSTALL} {DEB}", "would hide the Debian package")
    with run_service("/usr/local"):
        run("tidepool restore web")
        expect("the state has outlived the package", run_python(CLIENT), "3")
        run("tidepool sandbox rm web")


def main() -> None:
    refuse_bad_files()
    seconds = use_package()
    check_installed_files()
    if any(Path("packages").glob("tidepool-vm_*.deb")):
        use_vm_package()
    purge_package()
    with serve_packages() as url:
        use_package_from_url(url)
    purge_package()
    use_tarball()
    print(json.dumps({"passed": True, "seconds": seconds}))


if __name__ == "__main__":
    main()
