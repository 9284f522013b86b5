"""Sums up finished runs."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from runs import PLAIN, Run

Figures = dict[str, Any]


def list_boundaries(run: Run) -> list[Any]:
    """The record of a model's answer is no turn of the agent, and a deferred checkpoint is."""
    turns = [turn for turn in run.turns if not turn["command"].startswith("(answer of")]
    return [turn for turn in turns if not turn.get("checkpoint_follows")]


def count_bytes(run: Run, name: str) -> int:
    if name == "sent_bytes":
        return sum(turn["stats"][name] + turn["record_bytes"] for turn in run.turns)
    return sum(turn["stats"][name] for turn in list_boundaries(run))


def measure_baseline(runs: Sequence[Run]) -> dict[str, float]:
    """Returns the mean time of each task without a crash and without checkpoints."""
    times: dict[str, list[float]] = {}
    for run in runs:
        if run.strategy == "fault_free":
            times.setdefault(run.task.name, []).append(run.seconds)
    return {name: statistics.mean(seconds) for name, seconds in times.items()}


def summarize_recovery(runs: Sequence[Run], baseline: Mapping[str, float]) -> Figures:
    seconds = statistics.mean(run.seconds for run in runs)
    fault_free_s = statistics.mean(baseline[run.task.name] for run in runs)
    return {
        "tasks": len(runs),
        "correct": sum(run.is_correct for run in runs),
        "time_ratio": round(seconds / fault_free_s, 4),
        "fault_free_s": round(fault_free_s, 2),
        "added_s": round(seconds - fault_free_s, 2),
        "lost_thinking_s": round(statistics.mean(run.lost_thinking_s for run in runs), 2),
        "taken_over": sum(run.is_taken_over for run in runs),
        "recovery_s": round(statistics.mean(run.recovery_s for run in runs), 2),
    }


def summarize_turns(runs: Sequence[Run]) -> Figures:
    verdicts = [turn["verdict"] for run in runs for turn in list_boundaries(run)]

    def share(*kinds: str) -> float:
        return round(sum(verdict in kinds for verdict in verdicts) / len(verdicts), 3)

    sent, full = (sum(count_bytes(run, f"{n}_bytes") for run in runs) for n in ("sent", "full"))
    return {
        "skipped_share": share("clean"),
        "files_share": share("files"),
        "full_share": share("processes", "full"),
        "sent_ratio": round(sent / full, 4),
    }


def measure_written_bytes(runs: Sequence[Run]) -> float:
    """Returns the median of the bytes that one strategy writes for a task."""
    strategy = runs[0].strategy
    name = "full_bytes" if strategy == "full_every_turn" else "sent_bytes"
    return 0 if strategy in PLAIN else statistics.median(count_bytes(run, name) for run in runs)


def summarize_delays(runs: Sequence[Run]) -> Figures:
    # The last delay is the commit at the agent's exit.
    delays_ms = sorted(us / 1000 for run in runs for us in run.activity["exposed_us"][:-1])

    def measure_share(name: str) -> float:
        shares = (count_bytes(run, name) / count_bytes(run, "full_bytes") for run in runs)
        return round(statistics.median(shares), 4)

    return {
        "answers": len(delays_ms),
        "unprotected_answers": sum(run.activity.get("unprotected_answers", 0) for run in runs),
        "exposed_ms_p50": round(statistics.median(delays_ms), 1),
        "exposed_ms_p99": round(delays_ms[len(delays_ms) * 99 // 100], 1),
        "sent_ratio_no_dedup": measure_share("captured_bytes"),
        "sent_ratio": measure_share("sent_bytes"),
    }
