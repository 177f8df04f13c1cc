"""A script around local commands of 0.5.0: their names and flags, and the keys of their JSON."""

from pathlib import Path

from support.commands import RecordedKeys, run
from support.tables import make_patients, write_sites

ask = RecordedKeys("commands.json").ask

NODE = """
[policy]
defaults = "0.5"
profile = "{profile}"
submitters = ["ada"]
data = ["rows"]
protocols = ["stable"]
learners = ["stable"]
"""
CREDITS = """
defaults = "0.5"
target = "ill"
protocol = { name = "fedavg", rounds = 2, attribution = { method = "retraining", seeds = 1 } }
learner = { name = "softmax" }
preparation = { drop = ["patient"] }
data = { source = "csv:sites/*.csv" }
"""
FLEET = """
defaults = "0.5"
protocol = { name = "fleet", population = "phones", rounds = 3, cohort = 100 }
learner = { name = "softmax" }
"""

write_sites("local/sites")
make_patients(5, seed=9).drop(columns="ill").to_csv("local/new.csv", index=False)

# From tables to predictions
ask("init", "init", "local/plan.toml", "--data", "local/sites/*.csv", "--target", "ill")
ask("explain", "explain", "local/plan.toml")
ask("simulate", "simulate", "local/plan.toml", "--set", "protocol.rounds=3", "--out", "local/run")
ask("predict", "predict", "local/run", "local/new.csv", "--probabilities", "--strict")
run("report", "local/run")
run("help", "--all")

# Rehearsals under each profile
for profile in ("trusted", "checked", "private"):
    budget = 'max_epsilon = { "*" = 8.0 }\n' if profile == "private" else ""
    Path("local/node.toml").write_text(NODE.format(profile=profile) + budget, encoding="utf-8")
    ask(profile, "simulate", "local/plan.toml", "--set", "protocol.rounds=1", "--node", "local/node.toml")

Path("local/credits.toml").write_text(CREDITS, encoding="utf-8")
run("simulate", "local/credits.toml", "--out", "local/credits", "--quiet")
ask("payouts", "payouts", "local/credits", "--budget", 900, "--floor", 10, "--cap", 800)

Path("local/fleet.toml").write_text(FLEET, encoding="utf-8")
ask("fleet", "explain", "local/fleet.toml", "--daily-users", 200)
