"""Draws the figures of docs/benchmarks.md. Needs matplotlib.

ops/bench turns recovery --json | python3 docs/images/plot.py docs/images/recovery.svg
ops/bench turns simulate --json | python3 docs/images/plot.py docs/images/density.svg
"""

import json
import sys

import matplotlib.pyplot as plt

COLORS = {"tidepool": "#0b7285", "full_every_turn": "#c2571a"}


def draw_recovery(result):
    panels = [
        ("tasks that end correctly, %", "%.0f", lambda r: 100 * r["correct"] / r["tasks"]),
        ("time against fault-free", "%.2f", lambda r: r["time_ratio"]),
        ("MB written for a task", "%.3g", lambda r: r["bytes"] / 1e6),
    ]
    _, axes = plt.subplots(1, 3, figsize=(9, 2.2), sharey=True)
    names = [name.replace("_", " ") for name in result]
    colors = [COLORS.get(name, "gray") for name in result]
    for ax, (title, digits, read) in zip(axes, panels):
        bars = ax.barh(names, [read(row) for row in result.values()], color=colors)
        ax.bar_label(bars, fmt=digits, padding=3)
        ax.set(title=title, xticks=[], xmargin=0.25)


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
(draw_density if "steady" in figures else draw_recovery)(figures)
plt.savefig(sys.argv[1], bbox_inches="tight", metadata={"Date": None, "Creator": None})
