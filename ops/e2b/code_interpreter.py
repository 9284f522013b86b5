#!/usr/bin/env python3
"""Builds the template that the SDKs of e2b-code-interpreter start by default.

SOURCE is a checkout of E2B's repository code-interpreter. Its server and its Jupyter settings run
unchanged. E2B's own definition starts them with systemd, which a sandbox does not have.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path, PurePosixPath

NAME = "code-interpreter-v1"
ROOT = "/opt/interpreter"
# The part of E2B's packages that the server's results need: tables, charts and images.
NEEDED = {"jupyter-server", "ipykernel", "ipython", "orjson", "pandas", "matplotlib", "pillow"}
# A checkout has the extractor of charts in a folder, or else names its package on PyPI.
NEEDED |= {"./charts", "e2b_charts"}
ADDED = ["pip", "bash_kernel==0.10.0"]
# The server's packages conflict with those of the cells, so each has a virtual environment.
REQUIREMENTS = {"kernel": "requirements.txt", "web": "server/requirements.txt"}
PLACES = {
    "server": "server",
    "jupyter_server_config.py": "jupyter/jupyter_server_config.py",
    "ipython_kernel_config.py": "ipython/profile_default/ipython_kernel_config.py",
    "startup_scripts": "ipython/profile_default/startup",
}
# The server does not start without a kernel for JavaScript. This one refuses every cell.
# Deno's kernel is no substitute: it can report the end of a cell before its output, which is lost.
REFUSING_KERNEL = """\
from ipykernel.kernelapp import IPKernelApp
from ipykernel.kernelbase import Kernel

class RefusingKernel(Kernel):
    implementation = implementation_version = banner = ""
    language_info = {"name": "javascript"}

    async def do_execute(self, code, *_, **__):
        if code.startswith("process.chdir("):  # The server's own first request.
            return {"status": "ok", "execution_count": 0}
        error = {"ename": "NotInstalled", "evalue": "the base image has no kernel for JavaScript"}
        return {"status": "error", "execution_count": 0, "traceback": [], **error}

IPKernelApp.launch_instance(kernel_class=RefusingKernel)
"""
KERNEL_OPTIONS = {"javascript": ["-c", REFUSING_KERNEL], "bash": ["-m", "bash_kernel"]}
# Takes the kernels that the base image has. The server asks for R's under the name `r`.
USE_IMAGE_KERNELS = """\
for kernels in /usr/share/jupyter/kernels /usr/local/share/jupyter/kernels; do
    [ ! -d $kernels/javascript ] || rm -rf jupyter/kernels/javascript
    [ ! -d $kernels/ir ] || ln -sfn $kernels/ir jupyter/kernels/r
done"""
FETCH = "python3 -c 'import sys, urllib.request as u; u.urlopen(sys.argv[1])' 2>/dev/null"
CONNECT = "python3 -c 'import sys, socket as s; s.socket(s.AF_UNIX).connect(sys.argv[1])'"
# Jupyter listens on this socket or on port 8888, depending on the checkout's settings.
JUPYTER_SOCKET = "/run/e2b-jupyter/server.sock"
START = f"""\
#!/bin/sh
# At E2B, cells run as root.
if [ "$(id -u)" != 0 ] && command -v sudo >/dev/null; then exec sudo -H -E "$0"; fi
export PATH={ROOT}/kernel/bin:$PATH JUPYTER_CONFIG_DIR={ROOT}/jupyter JUPYTER_PATH={ROOT}/jupyter
export IPYTHONDIR={ROOT}/ipython
jupyter server --IdentityProvider.token= &
until {CONNECT} {JUPYTER_SOCKET} 2>/dev/null || {FETCH} http://localhost:8888/api/status; do
    kill -0 $! || exit
    sleep 0.5
done
cd {ROOT}/server
exec {ROOT}/web/bin/uvicorn main:app --host 0.0.0.0 --port 49999 --timeout-keep-alive 640
"""


def write_context(source: Path, context: Path, has_all_packages: bool) -> None:
    """Lays out the files as they will be in ROOT."""
    for name, place in PLACES.items():
        (context / place).parent.mkdir(parents=True, exist_ok=True)
        if (source / name).is_dir():
            shutil.copytree(source / name, context / place)
        else:
            shutil.copy(source / name, context / place)
    if (source / "charts").is_dir():
        shutil.copytree(source / "charts", context / "charts")
    lines = (source / "requirements.txt").read_text().splitlines()
    if not has_all_packages:
        lines = [line for line in lines if re.split("[=<>]", line)[0] in NEEDED]
    (context / "requirements.txt").write_text("\n".join([*lines, *ADDED]))
    for language, options in KERNEL_OPTIONS.items():
        argv = ["python", *options, "-f", "{connection_file}"]
        kernel = {"argv": argv, "display_name": language, "language": language}
        directory = context / "jupyter/kernels" / language
        directory.mkdir(parents=True)
        (directory / "kernel.json").write_text(json.dumps(kernel))
    (context / "start").write_text(START)
    (context / "start").chmod(0o755)


def download_wheels(context: Path, wheels: Path, python_version: str) -> None:
    download = [sys.executable, "-m", "pip", "download", "-q", "-d", str(wheels.absolute())]
    download += ["--only-binary=:all:", "--python-version", python_version]
    for requirements in REQUIREMENTS.values():
        subprocess.run([*download, "-r", requirements], cwd=context, check=True)
    # The folder is built during the installation, so its build tools must be there too.
    for project in context.glob("charts/pyproject.toml"):
        tools = tomllib.loads(project.read_text())["build-system"]["requires"]
        subprocess.run([*download, *tools], check=True)


def list_installs(has_wheels: bool) -> list[str]:
    pip, options = "python3 -m pip", "--no-cache-dir"
    if has_wheels:
        pip, options = 'python3 "$(echo wheels/pip-*.whl)/pip"', "--no-index --find-links wheels"
    commands = []
    for venv, requirements in REQUIREMENTS.items():
        commands.append(f"python3 -m venv --without-pip {venv}")
        commands.append(f"{pip} --python {venv}/bin/python install -q {options} -r {requirements}")
    return commands


def build_template(context: Path, image: str, memory_mb: int) -> None:
    # A download needs no SDK.
    from e2b import Template, default_build_logger  # type: ignore[import-not-found]

    installs = list_installs((context / "wheels").exists())
    template = (
        Template(file_context_path=context)
        .from_image(image)
        .copy(".", ROOT, gzip=False)
        .run_cmd([f"cd {ROOT}", *installs, "rm -rf wheels", USE_IMAGE_KERNELS])
        .run_cmd(f"install -d -m 700 -o user {PurePosixPath(JUPYTER_SOCKET).parent}", user="root")
        .set_envs({"PATH": f"{ROOT}/kernel/bin:$PATH"})
        .set_start_cmd(f"{ROOT}/start", f"{FETCH} http://localhost:49999/health")
    )
    Template.build(template, NAME, memory_mb=memory_mb, on_build_logs=default_build_logger())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, metavar="SOURCE")
    parser.add_argument("--image", default="python:3.13", help="base image (default: %(default)s)")
    parser.add_argument("--all-packages", action="store_true", help="all that E2B installs")
    parser.add_argument("--wheels", type=Path, help="install from this directory, offline")
    parser.add_argument(
        "--download",
        metavar="VERSION",
        help="only fill --wheels, for an image with this version of Python, such as 3.11.2",
    )
    parser.add_argument("--memory-mb", type=int, default=2048, help="default: %(default)s")
    args = parser.parse_args()
    if not (args.source / "template/server").is_dir():
        parser.error(f"{args.source} has no template/server; is it E2B's code-interpreter?")
    if args.download and not args.wheels:
        parser.error("--download needs --wheels")
    with tempfile.TemporaryDirectory() as context:
        write_context(args.source / "template", Path(context), args.all_packages)
        if args.download:
            download_wheels(Path(context), args.wheels, args.download)
            return
        if args.wheels:
            shutil.copytree(args.wheels, Path(context, "wheels"))
        build_template(Path(context), args.image, args.memory_mb)


if __name__ == "__main__":
    main()
