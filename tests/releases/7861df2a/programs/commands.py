"""A script around the local commands and flags that 0.7.0 added, and the keys of their JSON."""

from pathlib import Path

import pandas as pd

from support.commands import RecordedKeys, run
from support.tables import make_patients, write_sites

ask = RecordedKeys("commands.json").ask

write_sites("local/sites")
make_patients(200, seed=9).to_csv("local/later.csv", index=False)
SITES = ("--data", "local/sites/*.csv", "--target", "ill")

# The starter's trees are compared with its linear model on later rows.
ask("init", "init", "local/trees.toml", *SITES)
ask("simulate", "simulate", "local/trees.toml", "--set", "protocol.rounds=3", "--out", "local/trees")
ask("linear init", "init", "local/linear.toml", *SITES, "--model", "linear")
ask("linear simulate", "simulate", "local/linear.toml", "--set", "protocol.rounds=5", "--out", "local/linear")
ask("comparison", "evaluate", "local/trees", "local/linear", "local/later.csv")

# The settings of a starter's plan can be changed.
run("simulate", "local/trees.toml", "--set", "protocol.propose_trees=false", "--set", "protocol.rounds=2", "--quiet")
run("init", "local/private.toml", *SITES, "--private")
run("simulate", "local/private.toml", "--set", "protocol.rounds=2", "--set", "learner.batch_size=64", "--quiet")
run("init", "local/private-trees.toml", *SITES, "--private", "--model", "trees")
run("simulate", "local/private-trees.toml", "--set", "protocol.rounds=2", "--set", "learner.max_depth=2", "--quiet")

# One plan predicts two findings.
Path("local/findings").mkdir()
for file in sorted(Path("local/sites").iterdir()):
    table = pd.read_csv(file)
    table["frail"] = (table["age"] + table.index % 20 > 80).astype(int)
    table.to_csv(f"local/findings/{file.name}", index=False)

FINDINGS = ("--data", "local/findings/*.csv", "--target", "ill", "--target", "frail")
ask("findings init", "init", "local/findings.toml", *FINDINGS)
ask("findings simulate", "simulate", "local/findings.toml", "--set", "protocol.rounds=3", "--out", "local/both")
ask("findings predict", "predict", "local/both", "local/later.csv", "--probabilities")

# Two companies' files give a scorecard on secret shares, or boosted trees on request.
customers = make_patients(150, seed=5).dropna()
customers[["patient", "pressure", "ill"]].to_csv("clinic.csv", index=False)
customers[["patient", "age"]].to_csv("insurer.csv", index=False)
COMPANIES = ("--data", "clinic.csv", "insurer.csv", "--target", "ill")

ask("scorecard init", "init", "scorecard.toml", *COMPANIES)
CHANGES = ("--set", "protocol.bands=3", "--set", "protocol.epochs=2", "--set", "protocol.scorecard.pdo=40")
ask("scorecard simulate", "simulate", "scorecard.toml", *CHANGES, "--out", "local/scorecard")
ask("scorecard predict", "predict", "local/scorecard", "clinic.csv")

run("init", "secureboost.toml", *COMPANIES, "--model", "trees")
CHANGES = ("--set", "protocol.trees.rounds=2", "--set", "protocol.security_level=toy")
run("simulate", "secureboost.toml", *CHANGES, "--quiet")
