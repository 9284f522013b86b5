"""The parts that dump, restore and fork a process. In each round, runc goes first."""

from concurrent.futures import ThreadPoolExecutor

from baseline import Container, run_container
from benches.api import Api, Turn, require_cold
from benches.daemons import run_cluster
from benches.machine import BenchError, flush_disk, now_ms, read_held_memory, read_sandbox_memory
from part import Part
from workload import IMAGE, PAGE_BYTES, Heap, Server, measure_durable_ms

SMALL_HEAP = Heap(1 << 20)
FORKS = 32
PAGES_OF_A_FORK = 10**6 // PAGE_BYTES


def measure_small(part: Part) -> None:
    measure_dumps_and_restores(part, "small", SMALL_HEAP, part.quick_rounds)


def measure_large(part: Part) -> None:
    measure_dumps_and_restores(part, "1gib", Heap(part.scale * (1 << 30)), part.rounds)


def time_runc_checkpoint(plain: Container, heap: Heap) -> float:
    plain.ask(f"write {heap.written_pages}")
    return plain.time_checkpoint()


def measure_dumps_and_restores(part: Part, size: str, heap: Heap, rounds: int) -> None:
    add = part.figures.add
    with part.run_host() as api, run_container(part.directory, part.workload_root, heap) as plain:
        server = Server.start(api, "server", heap)
        flush_disk(part.directory)
        for _ in range(rounds):
            add(f"runc_checkpoint_{size}_ms", time_runc_checkpoint(plain, heap))
            plain.remove_images()
            turn = server.write(heap.written_pages)
            add(f"frozen_{size}_ms", turn.info["stats"]["frozen_us"] / 1000)
            add(f"durable_one_node_{size}_ms", measure_durable_ms(turn))
        plain.time_checkpoint()
        for _ in range(rounds):
            api.call("DELETE", f"sandboxes/{server.sandbox}")
            flush_disk(part.directory)
            add(f"runc_restore_{size}_ms", plain.time_restore())
            began_ms = now_ms()
            api.work(f"sandboxes/{server.sandbox}/restore", {})
            turn = server.ask("count")
            add(f"restore_{size}_ms", turn.responded_ms - began_ms)
            add(f"restore_{size}_committed_ms", turn.committed_ms - began_ms)
        # Memory that comes when it is touched makes a restore fast, and this read slow.
        turn = server.ask("verify")
        add(f"read_all_after_restore_{size}_ms", turn.responded_ms - turn.began_ms)
        if heap is not SMALL_HEAP:
            api.forget(server.sandbox)
            measure_read_all(part, api, plain, heap)


def measure_read_all(part: Part, api: Api, plain: Container, heap: Heap) -> None:
    for _ in range(part.rounds):
        # A new heap, of which no earlier restore has left packs on the host.
        server = Server.start(api, "reader", heap)
        server.write(heap.written_pages)
        api.call("DELETE", f"sandboxes/{server.sandbox}")
        flush_disk(part.directory)
        part.figures.add("runc_read_all_1gib_ms", plain.time_restore() + plain.ask("verify"))
        began_ms = now_ms()
        api.work(f"sandboxes/{server.sandbox}/restore", {})
        part.figures.add("read_all_1gib_ms", server.ask("verify").responded_ms - began_ms)
        api.forget(server.sandbox)


def measure_durable(part: Part) -> None:
    heap = Heap(part.scale * (1 << 30))
    with (
        run_cluster(part.binaries, part.directory) as api,
        run_container(part.directory, part.workload_root, heap) as plain,
    ):
        api.import_image(IMAGE, part.workload_root)
        server = Server.start(api, "server", heap)
        flush_disk(part.directory)
        for _ in range(part.rounds):
            part.figures.add("runc_checkpoint_beside_cluster_ms", time_runc_checkpoint(plain, heap))
            plain.remove_images()
            turn = server.write(heap.written_pages)
            part.figures.add("durable_1gib_ms", measure_durable_ms(turn))


def measure_fork(part: Part) -> None:
    heap, add = Heap(part.scale * 500e6), part.figures.add
    with part.run_host() as api, run_container(part.directory, part.workload_root, heap) as plain:
        parent = Server.start(api, "parent", heap)
        flush_disk(part.directory)

        def time_fork(figure: str, verifies: bool) -> None:
            began_ms = now_ms()
            made = api.work(f"sandboxes/{parent.sandbox}/fork", {"name": "fork"})
            require_cold(made)
            fork = Server(api, made["sandbox"]["id"], parent.written)
            turn = fork.ask("count")
            add(f"{figure}_ms", turn.responded_ms - began_ms)
            add(f"{figure}_committed_ms", turn.committed_ms - began_ms)
            if verifies:
                fork.ask("verify")
            api.forget(fork.sandbox)

        for number in range(1, part.rounds + 1):
            add("runc_fork_500mb_ms", time_runc_checkpoint(plain, heap) + plain.time_restore())
            plain.remove_images()
            # No checkpoint has these writes, so the fork begins with a dump, as runc's does.
            parent.write_between_turns(heap.written_pages)
            time_fork("fork_500mb", verifies=number == part.rounds)
            parent.write(heap.written_pages)
            time_fork("fork_after_turn_500mb", verifies=False)


def measure_many_forks(part: Part) -> None:
    heap, add = Heap(part.scale * 500e6), part.figures.add
    with part.run_host() as api, run_container(part.directory, part.workload_root, heap) as plain:
        plain.time_checkpoint()
        # Before the parent exists, so that pages which the host keeps for its forks count too.
        held_before = read_held_memory()
        parent = Server.start(api, "parent", heap)
        for number in range(1, part.rounds + 1):
            parent.write(heap.written_pages)
            parent_bytes = read_sandbox_memory([parent.sandbox], "Pss")
            flush_disk(part.directory)
            add("runc_restore_500mb_ms", plain.time_restore())

            began_ms = now_ms()
            forks, turns = fork_and_write(parent)
            add("forks_32_ms", max(turn.responded_ms for turn in turns) - began_ms)
            add("forks_32_committed_ms", max(turn.committed_ms for turn in turns) - began_ms)
            mapped_files = read_sandbox_memory([fork.sandbox for fork in forks], "Pss_File")
            growth = read_held_memory() - held_before + mapped_files
            add("forks_32_memory_bytes", growth - parent_bytes)
            add("parent_memory_bytes", parent_bytes)

            if number == part.rounds:
                forks[-1].ask("verify")
            for fork in forks:
                api.forget(fork.sandbox)


def fork_and_write(parent: Server) -> tuple[list[Server], list[Turn]]:
    request = {"name": "fork", "count": FORKS}
    result = parent.api.work(f"sandboxes/{parent.sandbox}/forks", request)
    if result["failed"]:
        raise BenchError(f"{len(result['failed'])} forks failed: {result['failed'][0]['reason']}")
    forks = [Server(parent.api, made["sandbox"]["id"], parent.written) for made in result["made"]]
    with ThreadPoolExecutor(FORKS) as pool:
        return forks, list(pool.map(lambda fork: fork.write(PAGES_OF_A_FORK), forks))
