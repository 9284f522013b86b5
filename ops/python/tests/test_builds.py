"""Builds from Dockerfiles, by the client and by the command line."""

import io
import os
import platform
import subprocess
import tarfile
import uuid
from pathlib import Path

import pytest
from cluster import IMAGE, SOCKETS, inject_fault, long

from tidepool import BuildError, Client, InvalidError, NotFoundError

STAGES = f"""\
# syntax=docker/dockerfile:1
ARG BASE={IMAGE}
FROM ${{BASE}} AS Tools
WORKDIR /out
RUN echo made >tool && chown 7:8 tool && ln tool twin && ln -s tool link
FROM $BASE AS unused
RUN false
FROM $BASE
ARG COLOUR=red SIZE
ENV A="a b" B=${{SIZE:-small}} \\
    # a comment within an instruction
    PATH=/opt/bin:$PATH
ENV OLD form with spaces
RUN useradd -m app && rm -r /usr/share/doc /etc/issue && mkdir /usr/share/doc \\
    && echo $COLOUR >/colour && (sleep 999 >/dev/null 2>&1 &)
RUN ! pgrep sleep
COPY --from=tools /out /opt/bin
COPY --chown=app --chmod=750 *.txt /data/
COPY tree /
ADD pack.tar.gz plain.gz /added/
COPY <<END /etc/greeting
$A \\$A "quoted"
END
RUN cat <<'ONE' >/one && python3 - <<TWO
# kept
$A
ONE
open("/two", "w").write("$B")
TWO
USER app
WORKDIR /home/app/work
RUN ["sh", "-c", "id -un >who; echo $((1 << 2)) >>who"]
RUN <<END
#!/usr/bin/env python3
open("who", "a").write("python")
END
EXPOSE 80
CMD ["true"]
"""

CHECK = """
cat /colour who; echo; echo $A/$B/$OLD/${COLOUR-unset}; id -un
stat -c '%n %u:%g %h' /opt/bin/t*; readlink /opt/bin/link
stat -c '%n %U %a' /data /data/* . ; readlink /bin; cat /usr/bin/extra /etc/greeting /one /two; echo
find /added /usr/share/doc -mindepth 1 | sort; ls /etc/issue 2>&-; grep -c tidepool-build /etc/hosts
"""

EXPECTED = """\
blue
app
4
python
a b/small/form with spaces/unset
app
/opt/bin/tool 7:8 2
/opt/bin/twin 7:8 2
tool
/data app 750
/data/a.txt app 750
. app 755
usr/bin
extra
a b $A "quoted"
# kept
$A
small
/added/packed
/added/plain.gz
0
"""


def write_files(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def run_script(client, image, script):
    with client.create(image) as sandbox:
        return sandbox.exec(script).text


def assert_no_build_container():
    for socket in SOCKETS:
        assert not list(Path(socket).parent.glob("*/sandboxes/build-*"))


def test_stages_give_the_files_and_settings_of_a_container_engine(client, tmp_path):
    files = {"Dockerfile": STAGES, "a.txt": "a", "tree/bin/extra": "extra\n", "plain.gz": "no tar"}
    write_files(tmp_path, files)
    with tarfile.open(tmp_path / "pack.tar.gz", "w:gz") as tar:
        tar.addfile(tarfile.TarInfo("packed"), io.BytesIO())
    client.build_image("stages", tmp_path, args={"COLOUR": "blue"})
    assert run_script(client, "stages", CHECK) == EXPECTED
    assert_no_build_container()


def test_argument_beats_a_variable_of_the_base_and_a_tar_spares_unlisted_parents(client, tmp_path):
    steps = f"""FROM --platform=linux/{platform.machine()} {IMAGE} AS base
        ENV V=1
        FROM base
        ARG V=2
        RUN echo $V >/seen
        ADD seed.tar /dir-$V/
        ENV V=3
        RUN echo $V >>/seen
        ADD seed.tar /"""
    write_files(tmp_path, {"Dockerfile": steps})
    with tarfile.open(tmp_path / "seed.tar", "w") as tar:
        tar.addfile(tarfile.TarInfo("tmp/seed"), io.BytesIO())
    client.build_image("ordered", tmp_path)
    seen = run_script(client, "ordered", "cat /seen; ls /dir-2/tmp; stat -c %a /tmp")
    assert seen.split() == ["2", "3", "seed", "1777"]


def test_step_runs_again_only_if_its_input_changed(client, tmp_path):
    steps = f"RUN echo {uuid.uuid4()}; date +%N >/first\nCOPY input /\nRUN date +%N >/second"
    write_files(tmp_path, {"Dockerfile": f"FROM {IMAGE}\n{steps}", "input": "1"})

    def build(**options):
        client.build_image("cached", tmp_path, **options)
        return run_script(client, "cached", "cat /first /second").split()

    first = build()
    os.utime(tmp_path / "input", (1, 1))
    write_files(tmp_path, {"unrelated": ""})
    assert build() == first
    write_files(tmp_path, {"input": "2"})
    changed = build()
    assert changed[0] == first[0] and changed[1] != first[1]
    fresh = build(cache=False)
    assert fresh[0] != first[0] and build() == fresh
    subprocess.run(["tidepool", "image", "prune", "--older-than", "0s"], check=True)
    assert run_script(client, "cached", "cat /first").split() == fresh[:1]
    assert build()[0] != fresh[0]


@pytest.mark.parametrize("tool", ["python", "command line"])
def test_ignored_paths_are_not_copied(client, tmp_path, tool):
    ignore = "# comment\n*.log\n**/*.pyc\n/cache/\n!cache/keep\nfile[0-4]\n.*\nDockerfile\n"
    kept = ["cache/keep", "file7", "sub/b.log"]
    dropped = ["a.log", "c.pyc", "sub/d.pyc", "cache/e", "file3"]
    write_files(tmp_path, dict.fromkeys(kept + dropped, "") | {".dockerignore": ignore})
    write_files(tmp_path, {"Dockerfile": f"FROM {IMAGE}\nCOPY . /app"})
    if tool == "python":
        client.build_image("ignoring", tmp_path)
    else:
        subprocess.run(["tidepool", "image", "build", "ignoring", tmp_path], check=True)
    copied = run_script(client, "ignoring", "find /app -type f -printf '%P\\n' | sort")
    assert copied.split() == kept


@pytest.mark.parametrize(
    ("line", "error", "words"),
    [
        ("RUN echo reason; exit 3", BuildError, "status 3\nreason"),
        ("RUN --mount=type=ssh,required true", InvalidError, "RUN --mount=type=ssh"),
        ("ONBUILD FROM other", InvalidError, "ONBUILD"),
        ("ADD http://localhost/x /", InvalidError, "ADD from a URL needs --network"),
        ("FLY away", InvalidError, "FLY"),
        ("COPY outside /", InvalidError, 'no "outside"'),
        ("COPY ../../../etc/passwd /", InvalidError, "etc/passwd"),
        ("COPY --chown=nemo Dockerfile /", NotFoundError, "nemo"),
        ("COPY --from=0 / /", InvalidError, "circle"),
        ("ENV A=${B:1}", InvalidError, "substitution"),
        ("RUN cat <<END", InvalidError, "has no end"),
    ],
)
def test_failure_names_its_line_and_leaves_nothing(client, tmp_path, line, error, words):
    write_files(tmp_path, {"Dockerfile": f"FROM {IMAGE}\n\n{line}"})
    (tmp_path / "outside").symlink_to("/etc/passwd")
    with pytest.raises(error, match=f"line 3: .*{words}"):
        client.build_image("failed", tmp_path)
    assert "failed" not in [image.name for image in client.list_images()]
    assert_no_build_container()


@long
def test_build_goes_on_from_its_cache_when_its_host_dies(client, tmp_path):
    steps = f"RUN echo once {uuid.uuid4()} >/a\nRUN echo at $(hostname); sleep 3; echo done >/b"
    write_files(tmp_path, {"Dockerfile": f"FROM {IMAGE}\n{steps}"})
    log, killed = [], []

    def watch(text):
        log.append(text)
        if text.startswith("at ") and not killed:
            killed.append(text.split()[1])
            # No sandbox has this name, so the first host dies.
            inject_fault(f"kill-host {killed[0]}")

    with Client(SOCKETS) as on_first_host:
        on_first_host.build_image("survivor", tmp_path, on_log=watch)
    inject_fault("revive-host any")
    assert_no_build_container()
    assert log.count("from the cache\n") == 1
    assert run_script(client, "survivor", "cat /b") == "done\n"
