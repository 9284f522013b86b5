"""The hosts, clocks and workloads that several benches share. No bench imports from another."""

from pathlib import Path

OPS = Path(__file__).resolve().parents[3] / "ops"
# This program runs inside a sandbox, so nobody imports it.
SMALL_AGENT = Path(__file__).with_name("small_agent.py").read_text()
