"""Compares each episode with its undisturbed twin, and counts the figures of the mask."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from machine import BenchError, say

from drawn_episodes import Episode
from faults import FAILOVERS, KINDS, Fault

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
    def is_masked(self) -> bool:
        return bool(self.harmed["masked"])

    @property
    def has_met_only_failover(self) -> bool:
        is_alone = "failover" in self.harmed["incidents"] and self.faults <= FAILOVERS
        return is_alone and not self.episode.keeps_connection and not self.differ


def list_touching(faults: list[Fault], name: str, outcome: Outcome) -> frozenset[str]:
    def touches(fault: Fault) -> bool:
        is_there = fault.host in (None, outcome.get("host")) or name in fault.episodes
        return bool(is_there and outcome["began"] < fault.ended and fault.began < outcome["ended"])

    return frozenset(fault.kind for fault in faults if touches(fault))


def count_figures(pairs: list[Twins]) -> dict[str, float]:
    # A masked twin is no measure.
    wrong = [one for one in pairs if one.differ and not one.is_masked and not one.calm["masked"]]
    unsolved = [one for one in pairs if "reward 1" not in one.calm["output"]]
    if len(unsolved) == len(pairs):
        raise BenchError(f"no undisturbed episode was solved: {pairs[0].calm['output']}")
    failed_over = [one for one in pairs if one.has_met_only_failover]
    needless = [one for one in failed_over if one.is_masked]
    calm_masked = [one for one in pairs if one.calm["masked"]]
    findings = {"wrong, and not masked": wrong, "needlessly masked": needless}
    for what, found in (findings | {"masked when calm": calm_masked}).items():
        for one in found:
            say(f"{what}: seed {one.seed}, {sorted(one.faults)}: {one.calm} against {one.harmed}")
    say(f"masks: {dict(Counter(kind for one in pairs for kind in one.harmed['mask']))}")
    say(f"servers after only a failover: {dict(Counter(o.episode.server for o in failed_over))}")
    differing = Counter(one.episode.agent for one in pairs if one.differ)
    say(f"agents: {dict(Counter(one.episode.agent for one in pairs))}; differ: {dict(differing)}")
    figures: dict[str, float] = {
        "worker_episodes": len(pairs),
        "differing_episodes": sum(one.differ for one in pairs),
        "unmasked_wrong_rewards": len(wrong),
        "calm_wrong_rewards": sum(not one.calm["masked"] for one in unsolved),
        "calm_masked_share": len(calm_masked) / len(pairs),
        "failover_episodes": len(failed_over),
        "needless_masked_share": len(needless) / max(len(failed_over), 1),
        "touched_share": sum(bool(one.faults) for one in pairs) / len(pairs),
        "masked_share": sum(one.is_masked for one in pairs) / len(pairs),
    }
    for kind in KINDS:
        touched = [one for one in pairs if kind in one.faults]
        figures[f"{kind}_touched_share"] = len(touched) / len(pairs)
        figures[f"{kind}_masked_share"] = sum(one.is_masked for one in touched) / len(pairs)
    return figures
