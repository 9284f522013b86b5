"""Draws the figures of docs/benchmarks.md and docs/crab.md. Needs matplotlib.

ops/bench crab --json | python3 docs/images/plot.py docs/images/crab.svg
ops/bench turns simulate --json | python3 docs/images/plot.py docs/images/density.svg
"""

import json
import sys

import matplotlib.pyplot as plt

COLORS = {"tidepool": "#0b7285", "full_every_turn": "#c2571a"}


def draw_crashes(result):
    panels = [
        ("tasks that end correctly, %", lambda r: 100 * r["correct"] / r["tasks"]),
        ("time against a run without a crash", lambda r: r["time_ratio"]),
    ]
    densities = result["densities"]
    counts = [int(count) for count in densities]
    _, axes = plt.subplots(1, 2, figsize=(9, 3.2))
    for ax, (title, read) in zip(axes, panels):
        for name, style in zip(densities[str(counts[0])], ["s--", "^:", "v-.", ".-", ".-"]):
            values = [read(rows[name]) for rows in densities.values()]
            color = COLORS.get(name, "gray")
            ax.plot(counts, values, style, color=color, label=name.replace("_", " "))
        ax.set(title=title, xlabel="sandboxes on two cores", xticks=counts)
    axes[1].legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))


def draw_density(result):
    _, axes = plt.subplots(1, 2, figsize=(9, 3.2), sharey=True)
    for ax, (load, policies) in zip(axes, result.items()):
        for name, rows in policies.items():
            points = [(row["sandboxes"], row["exposed_ms_p99"] / 1e3) for row in rows]
            style = ".-" if name in COLORS else "s--"
            color = COLORS.get(name, "gray")
            ax.plot(*zip(*points), style, color=color, label=name.replace("_", " "))
        ax.set(title=load, xlabel="sandboxes on 64 cores")
    axes[0].set_ylabel("exposed delay, p99, s")
    axes[0].legend(frameon=False)


plt.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
figures = json.load(sys.stdin)
(draw_density if "steady" in figures else draw_crashes)(figures)
plt.savefig(sys.argv[1], bbox_inches="tight", metadata={"Date": None, "Creator": None})
