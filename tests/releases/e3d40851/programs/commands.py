"""A script around the local commands and flags that 0.6.0 added, and the keys of their JSON."""

from pathlib import Path

from support.commands import RecordedKeys, run
from support.tables import make_patients, write_sites

ask = RecordedKeys("commands.json").ask

write_sites("local/sites")
make_patients(200, seed=9).to_csv("local/later.csv", index=False)

# A model is scored on later rows, and predicts with a threshold.
ask("init", "init", "local/plan.toml", "--data", "local/sites/*.csv", "--target", "ill")
ask("simulate", "simulate", "local/plan.toml", "--set", "protocol.rounds=3", "--out", "local/run")
ask("evaluate", "evaluate", "local/run", "local/later.csv")
ask("threshold", "predict", "local/run", "local/later.csv", "--threshold", 0.3)

# The private starter needs no edit.
ask("private init", "init", "local/private.toml", "--data", "local/sites/*.csv", "--target", "ill", "--private")
ask("private explain", "explain", "local/private.toml")
ask("private simulate", "simulate", "local/private.toml", "--set", "protocol.rounds=3", "--out", "local/private")
assert Path("local/private/codebook.toml").exists()

# Two companies' files give a vertical plan.
customers = make_patients(150, seed=5).dropna()
customers[["patient", "pressure", "ill"]].to_csv("clinic.csv", index=False)
customers[["patient", "age"]].to_csv("insurer.csv", index=False)

ask("vertical init", "init", "vertical.toml", "--data", "clinic.csv", "insurer.csv", "--target", "ill")
run("simulate", "vertical.toml", "--set", "protocol.trees.rounds=2", "--out", "local/vertical", "--quiet")
ask("vertical predict", "predict", "local/vertical", "clinic.csv")
