"""The part that times `true` beside real programs, on an earlier daemon and on this one."""

import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from api import Api
from daemons import run_host
from machine import BenchError, flush_disk
from part import Part

# The time for which a program runs by itself before each turn, as while a model thinks.
THINKING_S = 1


@dataclass(frozen=True)
class Program:
    start: str
    check: str
    """Succeeds if the program works."""


BROWSER = """
const { chromium } = require("/opt/js/node_modules/playwright-core");
const options = { executablePath: "/usr/bin/chromium", args: ["--disable-gpu", "--disable-quic"] };
chromium.launch(options).then(async (browser) => {
  const page = await browser.newPage();
  await page.setContent("<title>open</title>");
  const respond = async (_, response) => response.end(await page.title());
  require("http").createServer(respond).listen(8000, "127.0.0.1");
});
"""

PROGRAMS = {
    "postgres": Program("service postgresql start", "su postgres -c 'psql -c \"select 1\"'"),
    "vite": Program(
        """mkdir -p /workspace/app; cd /workspace/app; ln -s /opt/js/node_modules .
        echo '<script type=module src=/a.js></script>' >index.html; echo 'export {}' >a.js
        node node_modules/vite/bin/vite.js --host 127.0.0.1 >/root/log 2>&1 &""",
        "curl -sf 127.0.0.1:5173/a.js",
    ),
    "chromium": Program(
        f"node -e '{BROWSER}' >/root/log 2>&1 &", "curl -sf 127.0.0.1:8000 | grep open"
    ),
    # None of them runs in a turn.
    "sleepers": Program("for _ in {1..300}; do sleep 1d >/dev/null 2>&1 & done", "pgrep sleep"),
    "nothing": Program("true", "true"),
}


def start_program(api: Api, name: str, **options: object) -> None:
    program = PROGRAMS[name]
    wait = f"until {program.check}; do [ $SECONDS -lt 150 ] || exit 1; sleep 0.3; done"
    api.create(name, "programs", **options)
    api.exec(name, "bash", "-ec", f"{program.start}\n{wait}")


def time_idle_turn(api: Api, name: str) -> float:
    time.sleep(THINKING_S)
    turn = api.exec(name, "true")
    api.check_processes_saved(name)
    return turn.committed_ms - turn.began_ms


def measure_idle_turns(part: Part, root: Path, before: Path | None, names: list[str]) -> None:
    with ExitStack() as stack:
        api = stack.enter_context(run_host(part.binaries, part.directory / "after"))
        old = stack.enter_context(run_host(before, part.directory / "before")) if before else None
        for host in filter(None, (api, old)):
            host.import_image("programs", root)
        flush_disk(part.directory)
        for name in names:
            measure_program(part, name, api, old)


def measure_program(part: Part, name: str, api: Api, old: Api | None) -> None:
    start_program(api, name)
    compares = True
    for number in range(part.rounds):
        if old and compares:
            try:
                if number == 0:
                    start_program(old, name)
                part.figures.add(f"idle_turn_{name}_before_ms", time_idle_turn(old, name))
            except BenchError as error:
                # An earlier daemon may be unable to checkpoint the program at all.
                part.figures.notes.append(f"the earlier daemon failed beside {name}: {error}")
                compares = False
        part.figures.add(f"idle_turn_{name}_ms", time_idle_turn(api, name))
    api.exec(name, "bash", "-ec", PROGRAMS[name].check)
    for host in filter(None, (api, old)):
        for sandbox in host.call("GET", "sandboxes"):
            host.forget(sandbox["id"])
