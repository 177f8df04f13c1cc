"""A Flower app runs from the plan that 0.3.0 wrote for it, and can be imported again."""

import importlib.util
import os
import sys

import hansa as hs
from support.commands import run

if importlib.util.find_spec("flwr") is None:
    print("skipped: flwr is not installed; make slow installs it")
    sys.exit()
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

run("import", "flower", "flower_app", "--parties", 3, "--out", "flower_app/again.toml")
for plan in ("flower_app/plan.toml", "flower_app/again.toml"):
    assert hs.simulate(plan).raise_if_failed().params["w"].tolist() == [2.0], plan
