"""Drivers with server momentum and a checkpoint after each round."""

import json
import os
from pathlib import Path

import numpy as np

from hansa.core.params import Params


def build():
    return {"w": np.zeros(2)}


def main(fed):
    state = fed.restore() or {"round": 0, "model": fed.initial_model(), "velocity": 0.0}
    while state["round"] < fed.rounds:
        if state["round"] == 1 and Path("out-of-memory").exists():
            raise MemoryError("no memory for the test set")

        model = state["model"]
        velocity = 0.5 * state["velocity"] + fed.train(model).model.flat - model.flat
        state = {
            "round": state["round"] + 1,
            "model": Params(model.flat + velocity, model.layout),
            "velocity": velocity,
        }
        fed.checkpoint(state)

    print("logged with", os.environ.get("TRACKER_API_KEY"))  # noqa: T201
    Path("result.json").write_text(json.dumps(state["model"].flat.tolist()))
    return state["model"]


def count_rows(fed):
    Path("answer.txt").write_text(str(fed.query("sizes")))
