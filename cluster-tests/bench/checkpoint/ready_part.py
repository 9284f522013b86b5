"""The part that returns to one checkpoint again and again, by forks and by rollbacks."""

from benches.machine import BenchError, now_ms
from part import Part
from workload import Heap, Server

COLD_STARTS = 1
READY_STARTS = 3


def measure_series(part: Part) -> None:
    heap = Heap(part.scale * 500e6)
    with part.run_host() as api:
        parent = Server.start(api, "parent", heap)
        for action in ("fork", "rollback") * part.rounds:
            checkpoint = parent.write(heap.written_pages).info["checkpoint"]
            time_series(part, parent, action, checkpoint)


def time_series(part: Part, parent: Server, action: str, checkpoint: str) -> None:
    api, url, is_fork = parent.api, f"sandboxes/{parent.sandbox}", action == "fork"
    stock, field = f"{url}/checkpoints/{checkpoint}/ready", "forks" if is_fork else "rollback"
    request = {"checkpoint": checkpoint} | ({"name": "fork"} if is_fork else {})
    for number in range(COLD_STARTS + READY_STARTS):
        is_ready = number >= COLD_STARTS
        if is_ready:
            # An instance that nobody has asked for would be gone before the host is calm.
            api.work(stock, {field: 1 if is_fork else True})
        part.wait_for_calm(api)
        began_ms = now_ms()
        result = api.work(f"{url}/{action}", request)
        answered_ms = now_ms()
        server = Server(api, result["sandbox"]["id"], parent.written)
        turn = server.ask("count")
        if ("ready_for_ms" in result) != is_ready:
            raise BenchError(f"{action} {number + 1} of a series took the wrong path: {result}")
        if is_ready or number == 0:
            name = f"ready_{action}" if is_ready else f"ready_{action}_first"
            part.figures.add(f"{name}_ms", turn.responded_ms - began_ms)
            part.figures.add(f"{name}_response_ms", answered_ms - began_ms)
        # The next start must not have this write.
        server.write(1)
        if number == COLD_STARTS + READY_STARTS - 1:
            server.ask("verify")
        if is_fork:
            api.forget(server.sandbox)
    if not is_fork:
        parent.written = server.written
    api.work(stock, {"forks": 0, "rollback": False})
