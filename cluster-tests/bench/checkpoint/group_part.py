"""The part that times the fork of a group, and a clean turn beside sleeping services."""

import json
from pathlib import Path
from typing import Any

from benches.api import Api
from benches.daemons import run_host
from benches.machine import BenchError, flush_disk, now_ms
from part import Part

SHOP = Path(__file__).resolve().parents[2] / "tests/groups"
PGBENCH_SCALE = 10


def describe_shop() -> Any:
    """An application with open connections to PostgreSQL and Redis."""
    group = json.loads((SHOP / "shop.json").read_text())
    group["services"][0]["command"] = ["python3", "-c", (SHOP / "shop.py").read_text()]
    return group


def measure_groups(part: Part, root: Path) -> None:
    with run_host(part.binaries, part.directory / "host") as api:
        api.import_image("servers", root)
        flush_disk(part.directory)
        measure_clean_turns(part, api)
        for number in range(part.rounds):
            measure_fork(part, api, f"shop-{number}")


def measure_fork(part: Part, api: Api, name: str) -> None:
    """Both times end with the first answer of the application."""
    scale = max(1, round(PGBENCH_SCALE * part.scale))
    began_ms = now_ms()
    api.create(name, "", group=describe_shop())
    api.exec(name, "pgbench", "-q", "-i", "-s", str(scale), service="db")
    answers = [api.ask_port(name, 5000, "")]
    part.figures.add("group_start_ms", now_ms() - began_ms)
    api.check_processes_saved(name)
    flush_disk(part.directory)

    began_ms = now_ms()
    api.work(f"sandboxes/{name}/fork", {"name": "fork"})
    answers.append(api.ask_port("fork", 5000, ""))
    part.figures.add("group_fork_ms", now_ms() - began_ms)
    if answers != ["1\n", "2\n"]:
        raise BenchError(f"the fork has lost the open transaction: {answers}")
    api.forget("fork")
    api.forget(name)


def measure_clean_turns(part: Part, api: Api) -> None:
    service = {"image": "servers", "command": ["sleep", "1d"], "networks": [{"network": "all"}]}
    services = [service | {"name": name} for name in "abc"]
    api.create("three", "", group={"services": services, "networks": [{"name": "all"}]})
    api.create("one", "servers")
    api.exec("one", "sh", "-c", "sleep 1d >/dev/null 2>&1 &")
    for number in range(part.quick_rounds + 2):
        for name in ("three", "one"):
            turn = api.exec(name, "true")
            if number < 2:
                continue
            if turn.info["verdict"] != "clean":
                raise BenchError(f"a turn of {name} is not clean: {turn.info['evidence']}")
            part.figures.add(f"group_clean_turn_{name}_ms", turn.committed_ms - turn.began_ms)
    api.forget("three")
    api.forget("one")
