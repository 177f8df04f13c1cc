"""A script around local commands of 0.4.0: their names and flags, and the keys of their JSON."""

from pathlib import Path

from support.commands import RecordedKeys
from support.tables import write_table

ask = RecordedKeys("commands.json").ask

PLAN = """
target = "ill"
protocol = { name = "fedavg", rounds = 2, cohort = "all" }
learner = { name = "softmax" }
data = { source = "csv:local/rows.csv", parties = 4, partition = "iid" }
"""

Path("local").mkdir()
write_table("local/rows.csv", 240)
Path("local/plan.toml").write_text(PLAN, encoding="utf-8")

ask("explain", "explain", "local/plan.toml")
ask("simulate", "simulate", "local/plan.toml", "--out", "local/run")
ask("predict", "predict", "local/run", "local/rows.csv", "--probabilities")
ask("unlearn", "unlearn", "local/run", "client-1", "--out", "local/unlearned")
ask("grid", "grid", "local/plan.toml", "--vary", "protocol.rounds=1,2", "--seeds", 2, "--out", "local/grid")
