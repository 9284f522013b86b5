"""Measures the CPU time of a steady turn with a dump, for a small agent and beside PostgreSQL."""

import json
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer

from benches import SMALL_AGENT
from benches.api import Api
from benches.programs import PROGRAMS
from data import read_machine_cpu_s
from stages import IMAGE, Stage

# The first dumps read all pages.
WARM_UP_TURNS = 3
THINKING_S = 0.1


def measure_turns(stage: Stage, turns: int) -> dict[str, float]:
    """Returns CPU seconds of the whole machine for one turn."""
    api = stage.add_host("host")
    return {
        "agent_turn_cpu": measure_agent(api, turns),
        "postgres_turn_cpu": measure_postgres(api, turns),
    }


def run_model(answer: Callable[[], str]) -> HTTPServer:
    class Model(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            body = json.dumps({"choices": [{"message": {"content": answer()}}]}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def measure_agent(api: Api, turns: int) -> float:
    readings: list[float] = []

    def answer() -> str:
        time.sleep(THINKING_S)
        readings.append(read_machine_cpu_s())
        return f"echo {len(readings)}" if len(readings) <= WARM_UP_TURNS + turns else ""

    with run_model(answer) as model:
        urls = {"openai": f"http://127.0.0.1:{model.server_port}"}
        api.create("agent", IMAGE, agent="other", model_urls=urls)
        start = 'exec python3 -c "$0" "$OPENAI_BASE_URL"'
        api.exec("agent", "sh", "-c", start, SMALL_AGENT)
        model.shutdown()
    api.check_processes_saved("agent")
    api.forget("agent")
    return (readings[-1] - readings[WARM_UP_TURNS]) / turns


def measure_postgres(api: Api, turns: int) -> float:
    program, readings = PROGRAMS["postgres"], []
    api.create("postgres", IMAGE)
    api.exec("postgres", "bash", "-ec", program.start)
    for _ in range(WARM_UP_TURNS + turns + 1):
        # A query wakes the server, so that each turn needs a dump.
        turn = api.exec("postgres", "bash", "-ec", program.check)
        if turn.info["verdict"] not in ("processes", "full"):
            raise ChildProcessError(f"a turn beside PostgreSQL was {turn.info['verdict']}")
        time.sleep(THINKING_S)
        readings.append(read_machine_cpu_s())
    api.check_processes_saved("postgres")
    api.forget("postgres")
    return (readings[-1] - readings[WARM_UP_TURNS]) / turns
