"""Runs a script until it starts Flower, to learn how many nodes and rounds its plan needs.

    python -m hansa.client.flower_script.probe SCRATCH SCRIPT ARGS

The folder ``SCRATCH`` receives ``call.json``. The process then ends at once, because the script's ``finally`` blocks
would run as if training had ended.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import NoReturn

from hansa.client.flower_script.calls import Call, derive_seed, redirect_hydra, run_script


def _write_call(scratch: Path, call: Call) -> NoReturn:
    strategy = getattr(call.get("server"), "strategy", call.get("strategy"))
    config = call.get("config") or getattr(call.get("server_app"), "_config", None)

    # A server waits for as many clients as its strategy needs.
    needed = [getattr(strategy, f"min_{kind}_clients", 0) for kind in ("available", "fit", "evaluate")]
    facts = {"name": call.name, "parties": call.client_count or max(needed), "rounds": getattr(config, "num_rounds", 0)}

    (scratch / "call.json").write_text(json.dumps(facts, default=int), encoding="utf-8")
    os._exit(0)


if __name__ == "__main__":
    _, folder, script, *args = sys.argv
    redirect_hydra(folder)
    run_script(script, args, derive_seed(0), lambda call: _write_call(Path(folder), call))
