"""Draws the figures of docs/benchmarks.md and docs/crab.md. Needs matplotlib.

ops/bench crab --json | python3 docs/images/plot.py docs/images/crab.svg
ops/bench turns simulate --json | python3 docs/images/plot.py docs/images/density.svg
"""

import json
import sys

import matplotlib.pyplot as plt

COLORS = {"tidepool": "#0b7285", "full_every_turn": "#c2571a"}
STRATEGY_STYLES = [("s--", "0.2"), ("^:", "0.5"), ("v-.", "0.72"), (".-", "0.5"), (".-", "0.5")]
BAR_WIDTH = 0.16


def draw_crashes(result):
    densities = result["densities"]
    counts = [int(count) for count in densities]
    names = list(densities[str(counts[0])])
    _, (correct, time) = plt.subplots(1, 2, figsize=(9, 3.2))
    for place, (name, (style, gray)) in enumerate(zip(names, STRATEGY_STYLES)):
        rows = [strategies[name] for strategies in densities.values()]
        color = COLORS.get(name, gray)
        # Several strategies reach 100 %, where lines would hide each other.
        places = [group + (place - (len(names) - 1) / 2) * BAR_WIDTH for group in range(len(rows))]
        shares = [100 * row["correct"] / row["tasks"] for row in rows]
        correct.bar(places, shares, 0.9 * BAR_WIDTH, color=color)
        ratios = [row["time_ratio"] for row in rows]
        time.plot(counts, ratios, style, color=color, label=name.replace("_", " "))
    correct.set(title="tasks that end correctly, %", xlabel="sandboxes on two cores")
    correct.set_xticks(range(len(counts)), counts)
    time.set(title="time against a run without a crash", xlabel="sandboxes on two cores")
    time.set_xticks(counts)
    time.legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))


def draw_density(result):
    _, axes = plt.subplots(1, 2, figsize=(9, 3.2), sharey=True)
    for ax, (load, policies) in zip(axes, result.items()):
        for name, rows in policies.items():
            points = [(row["sandboxes"], row["exposed_ms_p99"] / 1e3) for row in rows]
            style = ".-" if name in COLORS else "s--"
            color = COLORS.get(name, "gray")
            ax.plot(*zip(*points), style, color=color, label=name.replace("_", " "))
        ax.set(title=load, xlabel="simulated sandboxes on 64 cores")
    axes[0].set_ylabel("exposed delay, p99, s")
    axes[0].legend(frameon=False)


plt.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
figures = json.load(sys.stdin)
(draw_density if "steady" in figures else draw_crashes)(figures)
plt.savefig(sys.argv[1], bbox_inches="tight", metadata={"Date": None, "Creator": None})
