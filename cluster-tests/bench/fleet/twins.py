"""Compares each episode with its undisturbed twin, and counts the figures of the mask."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from benches.machine import BenchError, say
from faults import FAILOVERS, KINDS, Fault
from plans import Episode

Outcome = dict[str, Any]


@dataclass(frozen=True)
class Twins:
    seed: int
    episode: Episode
    calm: Outcome
    harmed: Outcome
    faults: frozenset[str]
    """The kinds of the faults that have touched the second run."""

    @property
    def differ(self) -> bool:
        return bool(self.calm["output"] != self.harmed["output"])

    @property
    def is_solved(self) -> bool:
        return "reward 1" in self.calm["output"]

    @property
    def is_masked(self) -> bool:
        return bool(self.harmed["masked"])

    @property
    def has_unmasked_wrong_reward(self) -> bool:
        # A masked twin is no measure.
        return self.differ and not self.is_masked and not self.calm["masked"]

    @property
    def has_met_only_failover(self) -> bool:
        is_alone = "failover" in self.harmed["incidents"] and self.faults <= FAILOVERS
        return is_alone and not self.episode.keeps_connection and not self.differ


def list_touching(faults: list[Fault], name: str, outcome: Outcome) -> frozenset[str]:
    def touches(fault: Fault) -> bool:
        is_there = fault.host in (None, outcome.get("host")) or name in fault.episodes
        return bool(is_there and outcome["began"] < fault.ended and fault.began < outcome["ended"])

    return frozenset(fault.kind for fault in faults if touches(fault))


def report(finding: str, found: list[Twins]) -> int:
    """Prints each of these twins, and returns their number."""
    for one in found:
        what = f"seed {one.seed}, {one.episode.summarize()}, {sorted(one.faults)}"
        say(f"{finding}: {what}: {one.calm} against {one.harmed}")
    return len(found)


def count_wrong(pairs: list[Twins]) -> int:
    if not any(one.is_solved for one in pairs):
        raise BenchError(f"no undisturbed episode was solved: {pairs[0].calm['output']}")
    return report("wrong, and not masked", [one for one in pairs if one.has_unmasked_wrong_reward])


def count_needless(pairs: list[Twins]) -> dict[str, float]:
    failed_over = [one for one in pairs if one.has_met_only_failover]
    needless = report("needlessly masked", [one for one in failed_over if one.is_masked])
    say(f"servers after only a failover: {dict(Counter(o.episode.server for o in failed_over))}")
    return {
        "failover_episodes": len(failed_over),
        "needless_masked_share": needless / len(failed_over),
        "failover_unmasked_wrong_rewards": count_wrong(pairs),
    }


def count_figures(pairs: list[Twins]) -> dict[str, float]:
    wrong = count_wrong(pairs)
    unsolved = [one for one in pairs if not one.is_solved and not one.calm["masked"]]
    calm_masked = [one for one in pairs if one.calm["masked"]]
    say(f"masks: {dict(Counter(kind for one in pairs for kind in one.harmed['mask']))}")
    differing = Counter(one.episode.agent for one in pairs if one.differ)
    say(f"agents: {dict(Counter(one.episode.agent for one in pairs))}; differ: {dict(differing)}")
    figures: dict[str, float] = {
        "worker_episodes": len(pairs),
        "differing_episodes": sum(one.differ for one in pairs),
        "unmasked_wrong_rewards": wrong,
        "calm_wrong_rewards": report("unsolved when calm", unsolved),
        "calm_masked_share": report("masked when calm", calm_masked) / len(pairs),
        "tricky_episodes": sum(bool(one.episode.trick) for one in pairs),
        "self_masked_episodes": sum(bool(one.episode.trick) for one in calm_masked),
        "touched_share": sum(bool(one.faults) for one in pairs) / len(pairs),
        "masked_share": sum(one.is_masked for one in pairs) / len(pairs),
    }
    for kind in KINDS:
        touched = [one for one in pairs if kind in one.faults]
        figures[f"{kind}_touched_share"] = len(touched) / len(pairs)
        figures[f"{kind}_masked_share"] = sum(one.is_masked for one in touched) / len(pairs)
    return figures
