"""``hansa flower run`` runs a script that calls ``start_simulation``, with the script's own arguments."""

import importlib.util
import os
import sys
from pathlib import Path

from support.commands import run

if importlib.util.find_spec("flwr") is None:
    print("skipped: flwr is not installed; make slow installs it")
    sys.exit()
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

weight = Path("weight.txt").absolute()
run("flower", "run", "flower_script/main.py", weight)
assert float(weight.read_text(encoding="utf-8")) == 2.0
